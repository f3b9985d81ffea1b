"""`verify` installs snapshots with the machine's code, or says that it has not."""

import asyncio
import json
import re

import pytest
from support.cli import cli
from support.counter import InMemory, OnDisk
from support.directory_contents import files_in
from support.journal import Journal

from dengine_sm import NodeBuilder, NodeConfig, connect
from dengine_sm.config import BackupSection, HistorySection, NodeSection
from dengine_sm.node._internal import core_of

SOURCES = pytest.mark.parametrize("name", ["backup.tar", "data", "continuous"])


class Misreads(InMemory):
    """Passes the loader, whose snapshot is empty."""

    async def apply_snapshot_from_file(self, metadata, snapshot_path):
        await super().apply_snapshot_from_file(metadata, snapshot_path)
        if self.state[2]:
            (snapshot_path / "count").unlink()
            raise ValueError("too many values")


class Second(InMemory):
    snapshot_format = "counter/2"


class Converts(Second):
    readable_formats = ("counter/1",)


async def write(root, machine, *, takes_snapshot=True):
    (root / "continuous").mkdir(exist_ok=True)
    backup = BackupSection(target=str(root / "continuous"))
    config = NodeConfig(
        NodeSection(data_dir=root / "data"), backup=backup, history=HistorySection(max_age_s=3600)
    )
    async with NodeBuilder(config).state_machine(machine).build() as node:
        await node.propose(b"one")
        if takes_snapshot:
            await node.take_snapshot()
            (root / "backup.tar").write_bytes(b"".join([one async for one in node.backup()]))
            await core_of(node).shipper.flush(erases=False)


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    asyncio.run(write(root := tmp_path_factory.mktemp("written"), InMemory))
    return root


def verify(path, machine, *options, code=0):
    return cli(
        "verify",
        "--target",
        path,
        "--machine",
        f"{__name__}:{machine.__name__}",
        *options,
        code=code,
    )


def installed(result):
    return [json.loads(line)["installed"] for line in result.stdout.splitlines()]


@SOURCES
def test_it_says_whether_it_has_installed(root, name):
    assert "only the bytes were checked" in cli("verify", "--target", root / name).stdout
    assert not any(installed(cli("verify", "--target", root / name, "--json")))
    assert "'InMemory' has installed 1 snapshot\n" in verify(root / name, InMemory).stdout
    assert installed(verify(root / name, Converts, "--json")) == [True] + [False] * (name == "data")


@SOURCES
def test_a_snapshot_that_does_not_install_is_a_problem(root, name):
    before = files_in(root)

    problem = verify(root / name, Misreads, code=4).stdout

    assert re.search(rf"ValueError: too many values \({re.escape(__file__)}:\d+\)", problem)
    assert "readable_formats" in verify(root / name, Second, code=4).stdout
    assert "--machine" in cli("verify", "--target", root / name, "--backend", "file", code=3).stderr
    assert before == files_in(root)


def test_history_in_an_earlier_format_is_only_named(tmp_path):
    for machine in (InMemory, Converts):
        asyncio.run(write(tmp_path, machine))

    assert "needs code that reads 'counter/1'" in verify(tmp_path / "continuous", Second).stdout


def test_a_log_alone_is_not_said_to_install(tmp_path):
    asyncio.run(write(tmp_path, OnDisk, takes_snapshot=False))

    assert "there is no snapshot to install" in verify(tmp_path / "data", OnDisk).stdout


def test_a_configuration_names_the_backend(tmp_path):
    asyncio.run(write(tmp_path, "file"))
    (config := tmp_path / "node.toml").write_text('[state_machine]\nbackend = "memory"')

    assert (
        "'memory' has installed"
        in cli("verify", "--target", tmp_path / "data", "--config", config).stdout
    )


def test_a_backup_file_needs_no_variable_of_the_log(tmp_path, monkeypatch):
    monkeypatch.delenv("LOG", raising=False)
    asyncio.run(write(tmp_path, "file"))
    config = tmp_path / "node.toml"
    config.write_text(
        '[state_machine]\nbackend = "memory"\n[log]\nurl = "$LOG"\n[node]\ndata_dir = "$LOG"'
    )

    verified = cli("verify", "--target", tmp_path / "backup.tar", "--config", config)

    assert "'memory' has installed" in verified.stdout


@pytest.mark.parametrize(
    ("text", "variable", "problem"),
    [
        ('[state_machin]\nbackend = "memory"', "", "did you mean 'state_machine'"),
        ('[node]\nbackend = "memory"', "", "unknown name 'backend'"),
        ('[[node]]\nbackend = "memory"', "", "node: expected a table"),
        ('state_machine = "memory"', "", "state_machine: expected"),
        ('[state_machin]\n[server]\nroot_token = "<hidden>"', "", "in place of a secret"),
        ("", "DENGINE_SM__STATEMACHINE__BACKEND", "did you mean 'state_machine'"),
    ],
)
def test_a_misplaced_backend_is_refused(tmp_path, monkeypatch, text, variable, problem):
    asyncio.run(write(tmp_path, "file"))
    config = tmp_path / "node.toml"
    config.write_text(text + '\n[log]\nurl = "$LOG"')
    monkeypatch.delenv("LOG", raising=False)
    if variable:
        monkeypatch.setenv(variable, "memory")

    refused = cli("verify", "--target", tmp_path / "backup.tar", "--config", config, code=3)

    assert problem in refused.output


def test_an_application_installs(tmp_path):
    with connect(Journal, tmp_path / "data").serve() as journal:
        journal.execute(Journal.append, "a")
        cli("backup", tmp_path / "backup.tar", "--target", tmp_path / "data")

    assert installed(verify(tmp_path / "backup.tar", Journal, "--json")) == [True]
