"""examples/dengine-sm-sled builds, passes the kit, and keeps the data of a `Machine`."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from support.effort import EFFORT
from support.full_disks import expect_to_go_on
from support.programs import Programs
from support.shell import Shell
from support.sled import BUILD_TIMEOUT, EXAMPLE, cargo_environment
from support.sled import sled as sled
from support.variants import checks

pytestmark = [pytest.mark.slow, BUILD_TIMEOUT]

NOTES = """
import logging
from dengine_sm import Machine, command, query

logging.basicConfig(level=logging.INFO)

class App(Machine):
    notes: dict[int, str]

    @command
    def add(self, text: str) -> None:
        self.notes[len(self.notes)] = text

    @command
    def clear(self, number: int) -> None:
        self.notes[number] = ""

    @query
    def texts(self) -> list[str]:
        return [text for _, text in sorted(self.notes.items())]
"""
FORKS = """
import os
from pathlib import Path
from dengine_sm_sled import SledEngine

engine = SledEngine(Path("state"))
engine.open()
engine.close()

if child := os.fork():
    os.waitpid(child, 0)
else:
    try:
        engine.open()
    except Exception as error:
        print(repr(error), flush=True)
    os._exit(0)
"""
TEXTS = [f"note number {number}." for number in range(120)]
REBUILDS = "rebuilding the state"


@pytest.fixture
def shell(sled, tmp_path):
    return Shell(tmp_path, Path(sys.executable).parent)


@pytest.fixture
def serve(sled, tmp_path):
    """Return a function that starts a service on `data/`, and adds notes."""

    def start(*texts, backend="sled"):
        service = programs.start("service", NOTES, f"backend={backend!r}, timeout_s=120")
        assert service("bool(db.serve())") is True

        for text in texts:
            assert service(f"db.execute(App.add, {text!r})") is None

        return service

    with Programs(tmp_path, tmp_path / "data") as programs:
        yield start


def files_with(text: str, directory: Path) -> list[Path]:
    files = filter(Path.is_file, directory.rglob("*"))
    return [file for file in files if text.encode() in file.read_bytes()]


def test_all_crates_are_locked_and_come_from_crates_io():
    crates = tomllib.loads((EXAMPLE / "Cargo.lock").read_text())["package"]

    sources = {crate["source"] for crate in crates if crate["name"] != EXAMPLE.name}

    assert sources == {"registry+https://github.com/rust-lang/crates.io-index"}


def test_it_passes_the_kit(shell, tmp_path):
    """A usual run has the checks of what the plugin adds to sled, such as batches and views.

    The tests below cover damaged files, a full disk and the installing of snapshots.
    """
    expected = {"START-2", "CRASH-1", "CRASH-2", "SNAP-1", "READ-1", "READ-2", "READ-3"}
    profile = "quick" if EFFORT == 1 else "standard"
    options = shlex.join(["--profile", profile, "--", *checks(*expected)])

    output = shell.run(f"dengine-sm conformance sled --json report.json {options}")

    report = json.loads((tmp_path / "report.json").read_text())
    passed = {one["clause"] for one in report["clauses"] if one["outcome"] == "passed"}
    assert expected <= passed, output
    assert report["verdict"] == ("incomplete" if EFFORT == 1 else "passed"), output


@pytest.mark.parametrize("line", ["fmt --check", "clippy --release --locked -- -D warnings"])
def test_the_binding_passes_rusts_linters(sled, line):
    """With `--release`, clippy reuses the macros and build scripts of the installation."""
    command = ["cargo", *line.split()]
    if subprocess.run([*command[:2], "--version"], capture_output=True).returncode:
        pytest.skip(f"needs cargo {command[1]}")

    subprocess.run(command, cwd=EXAMPLE, env=cargo_environment(), check=True)


def test_every_acknowledged_command_survives_kills(serve):
    for first in range(0, len(TEXTS), 40):
        serve(*TEXTS[first : first + 40]).kill()

    assert serve()("db.query(App.texts)") == TEXTS


def test_damaged_rows_are_restored(serve, tmp_path):
    serve(*TEXTS).stop()
    (file,) = tmp_path.glob("data/state-*/db")
    file.write_bytes(file.read_bytes().replace(b"number", b"NUMBER"))

    service = serve()

    assert service("db.query(App.texts)") == TEXTS


def test_a_state_that_does_not_open_is_rebuilt(serve, tmp_path):
    serve(*TEXTS).stop()
    (file,) = tmp_path.glob("data/state-*/conf")
    file.write_bytes(b"no configuration of sled")

    service = serve()

    assert service("db.query(App.texts)") == TEXTS
    assert REBUILDS in service.log()


def test_a_purged_value_is_in_no_file(serve, shell, tmp_path):
    serve("kept", "a secret", "a secret" * 50_000).stop()  # sled has a file for each large value
    service = serve()
    service("[db.execute(App.clear, number) for number in (1, 2)]")
    assert files_with("a secret", *tmp_path.glob("data/state-*"))

    shell.run("dengine-sm purge --target ./data --yes")

    assert service("db.query(App.texts)") == ["kept", "", ""]
    service.stop()
    assert files_with("a secret", tmp_path / "data") == []


def test_a_snapshot_moves_to_rocksdb_and_back(serve, shell, tmp_path):
    for backend, own_file in ("sled", "conf"), ("rocksdb", "CURRENT"):
        service = serve(f"from {backend}", backend=backend)
        shell.run("dengine-sm purge --target ./data --yes")  # now only snapshots have the notes
        service.stop()

        assert [*tmp_path.glob(f"data/state-*/{own_file}")]

    assert serve()("db.query(App.texts)") == ["from sled", "from rocksdb"]
    assert [*tmp_path.glob("data/state-*/conf")]


def test_a_node_goes_on_after_a_full_disk(sled, tmp_path):
    expect_to_go_on(tmp_path, ["sled"])


def test_a_forked_child_is_refused_instead_of_hanging(shell, tmp_path):
    (tmp_path / "forks.py").write_text(FORKS)

    assert 'StorageError("this process was forked' in shell.run("python forks.py")
