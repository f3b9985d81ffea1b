"""A container: no temporary directory, a new user id, or a file system that lacks a feature."""

import errno
import fcntl
import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from support.cli import cli
from support.journal import Journal

from dengine_sm import DEngineError, StorageError, connect
from dengine_sm._base.system.scratch import scratch_directory
from dengine_sm.cli import main
from dengine_sm.snapshots import SnapshotStore
from dengine_sm.storage._store import engine_errors

NEW_USERS = """
import os, subprocess, sys, tempfile
from pathlib import Path
from dengine_sm import Machine, command, connect
from dengine_sm.cli import main
from dengine_sm.config import HistorySection

class Shop(Machine):
    sold: int = 0

    @command
    def sell(self) -> int:
        self.sold += 1
        return self.sold

def run_pod(volume, **options):
    with connect(Shop, volume, backend="sqlite", **options).serve() as shop:
        sold = shop.execute(Shop.sell)
    assert not main(["snapshot", "--target", volume], standalone_mode=False)
    sockets = Path(volume, ".connect")
    found = sockets.stat()
    print("pod", sold, found.st_uid, oct(found.st_mode & 0o777), (sockets / "history").exists())

with tempfile.TemporaryDirectory() as volume:
    run_pod(volume)  # imports the modules, which the other users may be unable to read
with tempfile.TemporaryDirectory(dir="/tmp") as volume:
    os.setgroups([])
    os.setegid(2000)
    for user, options in [(54321, {"history": HistorySection(max_age_s=60)}), (54322, {})]:
        subprocess.run(["chgrp", "-R", "2000", volume], check=True)
        subprocess.run(["chmod", "-R", "g+rwX", volume], check=True)
        os.seteuid(user)
        run_pod(volume, **options)
        os.seteuid(0)
"""


@pytest.fixture
def data(tmp_path):
    (tmp_path / "backup").mkdir()
    with connect(Journal, tmp_path / "data", backup=tmp_path / "backup").serve() as journal:
        journal.execute(Journal.append, "a")
    return tmp_path / "data"


@pytest.fixture
def no_temporary_directory(monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", None)
    monkeypatch.setattr(tempfile, "_candidate_tempdir_list", lambda: [os.devnull])


def refusing(number):
    def refuse(*_, **__):
        raise OSError(number, os.strerror(number))

    return refuse


def test_a_command_says_that_it_needs_a_temporary_directory(data, no_temporary_directory):
    backup = data.with_name("backup")
    commands = [[name, "--target", data] for name in ("status", "history", "dump", "snapshot")]
    commands += [["verify", "--target", backup], ["restore", backup, "--target", f"{data}-2"]]

    for words in commands:
        [line] = cli(*words, code=3).stderr.splitlines()
        assert "set TMPDIR" in line
    with (
        pytest.raises(StorageError, match=r"^a temporary directory is needed; set TMPDIR"),
        scratch_directory() as scratch,
    ):
        SnapshotStore(scratch / "fetched").open()


def test_scratch_files_fall_back_to_another_directory(tmp_path, no_temporary_directory):
    with scratch_directory(fallback=tmp_path) as scratch:
        assert [*tmp_path.iterdir()] == [scratch]

    assert not scratch.exists()


@pytest.mark.parametrize(
    ("fail", "code", "text"),
    [
        (tempfile.gettempdir, 3, "set TMPDIR"),
        (refusing(errno.EROFS), 4, os.strerror(errno.EROFS)),
        (refusing(errno.EMFILE), 4, os.strerror(errno.EMFILE)),
    ],
)
def test_any_command_reports_the_host_in_one_line(
    monkeypatch, no_temporary_directory, fail, code, text
):
    monkeypatch.setattr(main.get_command(None, "backends"), "invoke", lambda _: fail())

    [line] = cli("backends", code=code).stderr.splitlines()

    assert text in line


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can take other user ids")
def test_a_new_user_starts_with_the_rights_of_the_group(tmp_path):
    (program := tmp_path / "pods.py").write_text(NEW_USERS)
    environment = os.environ | {"TMPDIR": "/tmp"}
    done = subprocess.run(
        [sys.executable, program], env=environment, capture_output=True, text=True, timeout=120
    )

    pods = [line for line in done.stdout.splitlines() if line.startswith("pod")]
    assert pods[1:] == ["pod 1 54321 0o700 True", "pod 2 54322 0o700 True"], done.stderr


def test_an_interrupted_change_of_user_keeps_the_files_of_the_workers(data):
    (data / ".connect" / "note").touch()
    (data / ".connect").rename(data / ".connect-earlier")

    with connect(Journal, data).serve():
        assert (data / ".connect" / "note").exists()

    assert not (data / ".connect-earlier").exists()


def test_a_change_of_user_follows_no_link(data, tmp_path):
    (other := tmp_path / "other").mkdir()
    (other / "note").touch()
    (data / ".connect-earlier").symlink_to(other)

    with connect(Journal, data).serve():
        assert (other / "note").exists()


@pytest.mark.parametrize(
    ("owner", "call", "number", "feature"),
    [
        (fcntl, "flock", errno.ENOLCK, "file locks"),
        (os, "fsync", errno.EINVAL, "fsync"),
        (Path, "chmod", errno.EPERM, "file modes"),
        (socket.socket, "bind", errno.EOPNOTSUPP, "Unix sockets"),
    ],
)
def test_a_start_names_the_missing_feature(tmp_path, monkeypatch, owner, call, number, feature):
    monkeypatch.setattr(owner, call, refusing(number))

    with pytest.raises(DEngineError, match=f"needs a file system with {feature}"):
        connect(Journal, tmp_path).serve()


def test_an_engine_on_a_file_system_without_a_feature_is_not_damaged(tmp_path):
    with (
        pytest.raises(StorageError, match="may need a file system with") as caught,
        engine_errors(tmp_path, "open"),
    ):
        raise RuntimeError(f"data.mdb: {os.strerror(errno.ENODEV)}")

    assert caught.type is StorageError


def test_a_stopped_directory_is_copied_without_setting_times(data, monkeypatch):
    monkeypatch.setattr(os, "utime", refusing(errno.ENOTSUP))

    cli("backup", file := data.with_name("backup.tar"), "--target", data)

    cli("verify", "--target", file)
