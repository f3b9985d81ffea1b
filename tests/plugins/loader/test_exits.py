"""A plugin that calls `sys.exit()` fails `check` and the kit."""

from __future__ import annotations

import importlib
import sys

import pytest
from support.cli import cli, cli_json
from support.toy_plugins import install

from dengine_sm.cli import _exit_codes

MACHINES = """
import sys

import attrs

from dengine_sm.kv import KeyValueOptions, KeyValueStateMachine, MemoryEngine

def exits(*_):
    sys.exit()

async def exits_later(*_):
    raise SystemExit(0)

class Plain:
    snapshot_format = "plain/1"

    def apply(self, command): return command
    def query(self, query): return query
    def save(self, path): path.write_bytes(b"")
    def load(self, path): path.read_bytes()

class Rows(MemoryEngine):
    skips_preflight = False

class Whole(KeyValueStateMachine):
    def __init__(self, directory):
        super().__init__(directory, MemoryEngine(directory))

@attrs.frozen
class Options(KeyValueOptions):
    size: int = attrs.field(default=1, validator=exits)
"""


@pytest.fixture(autouse=True)
def exiting(tmp_path, monkeypatch):
    (tmp_path / "exiting.py").write_text(MACHINES)
    (tmp_path / "exits_at_import.py").write_text("raise SystemExit(0)")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)

    yield importlib.import_module("exiting")

    for file in tmp_path.glob("*.py"):
        sys.modules.pop(file.stem, None)


@pytest.mark.parametrize(
    ("name", "method"),
    [
        *[("Plain", one) for one in ("__init__", "save", "load")],
        *[("Rows", one) for one in ("__init__", "write", "view", "close")],
        *[("Whole", one) for one in ("__init__", "start", "stop", "apply_chunk")],
    ],
)
def test_check_fails_a_class_that_exits(exiting, name, method):
    function = exiting.exits_later if method == "apply_chunk" else exiting.exits
    setattr(getattr(exiting, name), method, function)

    [result] = cli_json("check", f"exiting:{name}", code=_exit_codes.CONFIG)

    assert "SystemExit" in result["findings"][0]
    assert "exiting.py:" in result["findings"][0]


@pytest.mark.parametrize(
    ("words", "hook", "returned"),
    [
        (["bad"], "backends", "exits()"),
        (["bad"], "backends", "Backend('bad', exits)"),
        (["bad"], "backends", "Backend('bad', Whole, options=Options)"),
        (["--log", "bad"], "commit_logs", "LogBackend('bad', exits)"),
        (["--backup", "b://x"], "backup_targets", "BackupBackend('bad', exits, schemes=('b',))"),
    ],
)
def test_check_fails_an_installed_plugin_that_exits(tmp_path, words, hook, returned):
    imports = "from exiting import *; from dengine_sm.plugins import BackupBackend, LogBackend"
    install(tmp_path, "bad", imports=imports, hook=f"dengine_sm_{hook}", returned=returned)

    [result] = cli_json("check", *words, code=_exit_codes.CONFIG)

    assert "SystemExit" in result["findings"][0]


@pytest.mark.parametrize("place", ["exits_at_import:Whole", "exiting:Whole"])
def test_the_kit_fails_too(exiting, place):
    exiting.Whole.__init__ = exiting.exits

    result = cli("conformance", place, code=_exit_codes.CONFIG)

    assert "SystemExit" in result.stderr
    assert f"{place.partition(':')[0]}.py:" in result.stderr
