"""`dengine-sm check MODULE:CLASS` takes each kind of state machine, and an engine."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.cli import cli, cli_json

from dengine_sm.cli import _exit_codes

MACHINES = """
from dataclasses import dataclass

from dengine_sm import Machine, Part, SimpleStateMachine
from dengine_sm.kv import KeyValueStateMachine, MemoryEngine

class Typed(Machine):
    count: int = 0

class Plain:
    snapshot_format = "plain/1"

    def apply(self, command): return command
    def query(self, query): return query
    def save(self, path): path.write_bytes(b"")
    def load(self, path): path.read_bytes()

class Simple(Plain, SimpleStateMachine):
    pass

class Rows(MemoryEngine):
    skips_preflight = False

class Whole(KeyValueStateMachine):
    def __init__(self, directory):
        super().__init__(directory, MemoryEngine(directory))

class NeverSaves(Plain):
    def save(self, path): raise RuntimeError("no paper")

class TakesNoKey(Whole):
    def get(self): ...

class Pieces(Part):
    count: int = 0

class DeletesOnlyWhatExists(Rows):
    def write(self, rows):
        if any(value is None and self.get(key) is None for key, value in rows.items()):
            raise KeyError("no such row")
        super().write(rows)

class WritesLater(Rows):
    async def write(self, rows): ...

class NoSubclass:
    open = write = view = None
    max_key_bytes = None

    def __init__(self, directory): ...

class DestroysATable(Rows):
    def destroy_state(self, table): ...

class QueriesNothing(Whole):
    def handle_query(self): ...

@dataclass
class KeyOptions:
    key: bytes = b""

class TakesAKey(Plain):
    def __init__(self, options: KeyOptions): ...

class WrongTwice(TakesAKey, NeverSaves):
    pass

LIMIT = 5
"""


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    (tmp_path / "to_check.py").write_text(MACHINES)
    (tmp_path / "raises.py").write_text("1 / 0")
    (tmp_path / "exits.py").write_text("raise SystemExit(0)")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)

    yield tmp_path

    sys.modules.pop("to_check", None)


@pytest.mark.parametrize("name", ["Typed", "Plain", "Simple", "Whole", "Rows"])
def test_each_kind_of_class_passes(name: str) -> None:
    result = cli("check", f"to_check:{name}")

    assert result.stdout == f"class 'to_check:{name}': no problems found\n"
    assert ("check its installed name" in result.stderr) == (name == "Rows")


@pytest.mark.parametrize(
    ("place", "finding"),
    [
        ("to_check:NeverSaves", "no paper"),
        ("to_check.py:TakesNoKey", "get: expected (key), observed ()"),
        ("to_check:DeletesOnlyWhatExists", "history, which breaks"),
        ("to_check:WritesLater", "): TypeError: expected def, observed async def"),
        ("to_check:NoSubclass", "subclass dengine_sm.kv.Engine"),
        ("to_check:Pieces", "expected Machine among its bases"),
        ("to_check:LIMIT", "a custom state machine or an engine, observed 5"),
        ("to_check:Absent", "has no attribute 'Absent'"),
        ("absent:Plain", "No module named 'absent'"),
        ("raises:Plain", "raises.py:1"),
        ("exits:Plain", "the module exits when it is imported"),
    ],
)
def test_a_refusal_has_its_findings(place: str, finding: str) -> None:
    [result] = cli_json("check", place, code=_exit_codes.CONFIG)

    assert result["class"] == place
    assert finding in result["findings"][0]
    assert "max_key_bytes" not in result["findings"][0]


@pytest.mark.parametrize(
    ("name", "finding"),
    [
        ("DestroysATable", "destroy_state: expected (), observed (table)"),
        ("QueriesNothing", "the node ignores a method"),
        ("TakesAKey", "no configuration can set the option key"),
    ],
)
def test_a_warning_is_a_finding(name: str, finding: str) -> None:
    shown = cli("check", f"to_check:{name}", code=_exit_codes.CONFIG)
    [result] = cli_json("check", f"to_check:{name}", code=_exit_codes.CONFIG)

    assert finding in shown.stderr
    assert "no problems" not in shown.output
    assert [finding in text for text in result["findings"]] == [True]


def test_a_refusal_also_has_the_warnings() -> None:
    [result] = cli_json("check", "to_check:WrongTwice", code=_exit_codes.CONFIG)

    [refused, warned] = result["findings"]
    assert "no paper" in refused
    assert "no configuration can set" in warned


def test_an_option_for_a_class_without_options_is_refused() -> None:
    result = cli("check", "to_check:Plain", "--option", "size=4", code=_exit_codes.CONFIG)

    assert "the class Plain takes no options, observed size" in result.stderr


def install(site, entry_point):
    info = site / "odd-1.0.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text("Name: odd\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text(f"[dengine_sm]\n{entry_point}\n")


def test_an_installed_name_wins(project: Path) -> None:
    install(project, "to_check:TakesNoKey = to_check:Typed")

    result = cli("check", "to_check:TakesNoKey")

    assert result.output == "backend 'to_check:TakesNoKey': no problems found\n"


def test_an_installed_copy_does_not_hide_the_edited_module(project, monkeypatch):
    install(project / "site", "odd = to_check:Typed")
    (project / "site/to_check.py").write_text(MACHINES + "NeverSaves = Plain")
    monkeypatch.syspath_prepend(project / "site")

    result = cli("check", "to_check:NeverSaves", code=_exit_codes.CONFIG)

    assert "no paper" in result.stderr


def test_a_malformed_entry_point_does_not_affect_another_backend(project):
    install(project, "odd = my-plugin.hooks")

    assert cli_json("check", "file") == [{"backend": "file", "findings": []}]


def test_a_broken_plugin_with_a_colon_is_reported_as_a_backend(project):
    install(project, "to_check:Plain = raises")

    [result] = cli_json("check", "to_check:Plain", code=_exit_codes.CONFIG)

    assert result["backend"] == "to_check:Plain"
    assert "ZeroDivisionError" in result["findings"][0]


@pytest.mark.parametrize(
    "name", ["to_check:Absent", "absent:Plain", "raises:Plain", "exits:Plain", "s3://bucket/shop"]
)
def test_the_kit_refuses_a_name_as_check_does(name):
    expected = cli("check", name, code=_exit_codes.CONFIG)

    observed = cli("conformance", name, code=_exit_codes.CONFIG)

    assert expected.stderr == observed.stderr
