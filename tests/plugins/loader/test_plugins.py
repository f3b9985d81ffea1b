"""Finding plugins by name, and refusing what cannot be a state machine."""

from __future__ import annotations

import os
import re
import shutil
import sys
from pathlib import Path
from typing import Any

import pytest
from support.nodes import JournalEngine
from support.toy_plugins import install

from dengine_sm._base.installation import _entry_points, installed_entry_points
from dengine_sm.contract import BaseStateMachine, Survives
from dengine_sm.errors import ConfigError, PluginError
from dengine_sm.kv import KeyValueStateMachine
from dengine_sm.plugins import (
    Backend,
    LogBackend,
    find,
    find_by_scheme,
    installed,
    structure_options,
)
from dengine_sm.plugins._loader.load import backend_source
from dengine_sm.plugins._loader.structure import check_structure
from dengine_sm.plugins._loader.trial_run import check_machine

CUTTING = """
from dengine_sm_sqlite import SQLiteEngine
class Cutting(SQLiteEngine):
    def close(self):
        try:
            self.write({b"large": self.get(b"large")[:65536]})
        finally:
            super().close()
"""


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.syspath_prepend(str(tmp_path))
    yield tmp_path
    for module in [one for one in sys.modules if one.startswith("toy_")]:
        del sys.modules[module]


def test_only_the_chosen_plugin_is_imported(site: Path) -> None:
    install(site, "good")
    install(site, "other")

    assert find(Backend, "good").survives is Survives.NOTHING
    assert "toy_other" not in sys.modules
    assert backend_source("good").name == "good"


def test_entry_points_are_read_again_only_after_a_change(site: Path, monkeypatch) -> None:
    monkeypatch.setattr(sys, "path", [str(site)])  # other tests change the other directories
    before = installed_entry_points("dengine_sm")
    assert before is installed_entry_points("dengine_sm")

    install(site, "late")
    os.utime(site, (0, 0))  # importlib lists a directory again only if its time has changed
    assert find(Backend, "late").name == "late"

    (site / "toy_late-1.0.dist-info" / "entry_points.txt").write_text("")
    with pytest.raises(PluginError, match="no backend named 'late'"):
        find(Backend, "late")


@pytest.mark.parametrize("member", ["dengine_sm_backends", "MemoryEngine", "BACKEND"])
def test_an_entry_point_that_names_no_plugin_is_listed_with_the_remedy(site, member) -> None:
    install(site, "notes", imports="BACKEND = Backend('notes', print)")
    points = site / "toy_notes-1.0.dist-info" / "entry_points.txt"
    points.write_text(f"[dengine_sm]\nnotes = toy_notes:{member}\n")

    (listed,) = [one for one in installed(Backend) if one.name == "notes"]

    assert 'write notes = "toy_notes"' in str(listed.error)
    with pytest.raises(PluginError, match=f"its entry point names 'toy_notes:{member}', expected"):
        find(Backend, "notes")


def test_an_entry_point_may_name_a_machine(site: Path) -> None:
    install(site, "stock")
    source = "from dengine_sm import Machine\nclass Stock(Machine):\n    count: int = 0\n"
    (site / "toy_stock.py").write_text(source)
    points = site / "toy_stock-1.0.dist-info" / "entry_points.txt"
    points.write_text("[dengine_sm]\nstock = toy_stock:Stock\n")

    assert backend_source("stock").name == "stock"


@pytest.mark.parametrize(
    ("plugin", "message"),
    [
        (
            {"imports": "import no_such_thing"},
            "does not load: ModuleNotFoundError: No module named",
        ),
        ({"imports": "raise SystemExit('no GPU')"}, "does not load: SystemExit: no GPU"),
        ({"hook": "dengine_sm_backend"}, "does not load: PluginValidationError: unknown hook"),
        (
            {"returned": "key_value_backend('file', MemoryEngine, survives='kill')"},
            "The plugin 'bad' (toy_bad 1.0) registers none: expected a function "
            "dengine_sm_backends with @hookimpl that returns Backend('bad', ...)",
        ),
        ({"returned": "print"}, "dengine_sm_backends returned <built-in function print>, expected"),
        (
            {"returned": "Backend('bad', 5, contract_version=1)"},
            "made for version 1 of the contract",
        ),
        ({"returned": "Backend('bad', lambda path: path)"}, "breaks the contract in 20 places:"),
        ({"returned": "Backend('bad', lambda: 5)"}, "constructing it: TypeError"),
        ({"returned": "Backend('good', print)"}, "registers 'good', expected an entry point"),
        ({"returned": "Backend('bad', print, survives='fire')"}, "'fire' is not a valid Survives"),
        ({"returned": "key_value_backend('bad', Engine, survives='kill')"}, "abstract methods"),
        (
            {"imports": CUTTING, "returned": "key_value_backend('bad', Cutting, survives='kill')"},
            "- Cutting.get(b'large') after close() and open(): expected b'vvv",
        ),
    ],
)
def test_a_broken_plugin_is_refused_by_name(site: Path, plugin: Any, message: str) -> None:
    install(site, "bad", **plugin)

    with pytest.raises(PluginError, match=re.escape(message)) as caught:
        backend_source("bad")

    assert caught.value.name == "bad"
    assert "bad" in str(caught.value)


def test_all_mistakes_of_an_engine_are_named_at_once() -> None:
    class Faulty(JournalEngine):
        def get(self, key):
            return super().get(key) or None

        def get_many(self, keys):
            raise KeyError(keys[0])

        async def flush(self):
            pass

    with pytest.raises(PluginError, match=r"(?s)3 places.*get\(.*get_many\(.*flush\("):
        check_machine("bad", lambda path: KeyValueStateMachine(path, Faulty(path)), Survives.KILL)


def test_two_plugins_of_one_name_are_named(site: Path) -> None:
    install(site, "twice", module="toy_one")
    install(site, "twice", module="toy_two")

    with pytest.raises(
        PluginError, match=r"registered by toy_one 1\.0 and toy_two 1\.0; uninstall"
    ):
        find(Backend, "twice")


def test_another_log_named_peers_conflicts_with_the_bundled_one(site: Path) -> None:
    pytest.importorskip("dengine_sm_etcd.peers")
    install(
        site,
        "peers",
        imports="from dengine_sm.plugins import LogBackend",
        hook="dengine_sm_commit_logs",
        returned="LogBackend('peers', print, schemes=('peers',))",
    )

    for search in (find, find_by_scheme):
        with pytest.raises(PluginError, match=r"dengine-sm-etcd .* and toy_peers 1\.0; uninstall"):
            search(LogBackend, "peers")


def test_a_backend_named_peers_works_beside_the_bundled_log(site: Path) -> None:
    pytest.importorskip("dengine_sm_etcd.peers")
    install(site, "peers")

    assert find(Backend, "peers").survives is Survives.NOTHING
    assert find_by_scheme(LogBackend, "peers").name == "peers"


def test_the_scheme_peers_imports_no_unrelated_plugin(site: Path) -> None:
    pytest.importorskip("dengine_sm_etcd.peers")
    install(site, "other")

    assert find_by_scheme(LogBackend, "peers").name == "peers"
    assert "toy_other" not in sys.modules


@pytest.mark.parametrize(
    ("folder", "metadata", "module"),
    [
        ("~oy_mine-2.0.dist-info", "Name: toy-mine\nVersion: 2.0", "toy_gone"),
        ("~oy_mine-2.0.dist-info", None, "toy_gone"),
        ("toy_mine-0.9.dist-info", "Name: toy_mine\nVersion: 0.9", "toy_gone"),
        ("Toy.Mine-0.10.dist-info", "", "toy_gone"),
        ("toy_mine-2.0.dist-info", None, None),
        ("toy_mine.egg-info", "Name: toy-mine\nVersion: 1.0", "toy_mine"),
        ("later/toy_mine-2.0.dist-info", "Name: toy_mine\nVersion: 2.0", "toy_gone"),
        ("toy_renamed-0.1.dist-info", "Name: toy_renamed\nVersion: 0.1", "toy_mine"),
        ("dengine_sm-9.0.dist-info", "Name: dengine-sm\nVersion: 9.0", "dengine_sm.gone"),
    ],
)
def test_a_distribution_that_is_seen_twice_counts_once(site, folder, metadata, module) -> None:
    install(site, "mine")
    (info := site / folder).mkdir(parents=True)
    sys.path.append(str(site / "later"))
    if metadata is not None:
        (info / "METADATA").write_text(metadata)
    if module is not None:
        (info / "entry_points.txt").write_text(f"[dengine_sm]\nmine = {module}\n")

    assert find(Backend, "mine").name == "mine"
    (point,) = installed_entry_points("dengine_sm").select(name="mine")
    assert (point.value, point.dist.version) == ("toy_mine", "1.0")


@pytest.mark.parametrize("content", [b"[dengine_sm]\nother", b"\xff\xfe\0"])
def test_damaged_metadata_stops_only_its_own_plugin(site: Path, content: bytes) -> None:
    install(site, "mine")
    install(site, "other")
    (site / "toy_mine-1.0.dist-info/METADATA").write_bytes(content)
    (damaged := site / "toy_other-1.0.dist-info/entry_points.txt").write_bytes(content)

    assert "toy_mine 1.0" in [one.distribution for one in installed(Backend) if one.plug]
    with pytest.raises(PluginError, match=re.escape(f"{damaged} is damaged")):
        find(Backend, "other")


def test_without_metadata_a_plugin_is_found_by_its_module(site: Path, monkeypatch) -> None:
    install(site, "my-own", module="dengine_sm_my_own")
    install(site, "unusual")
    for info in site.glob("*.dist-info"):
        shutil.rmtree(info)
    find(Backend, "file")  # imports what the plugins need
    monkeypatch.setattr(sys, "path", [str(site)])
    _entry_points.cache_clear()  # in tests, the cache does not watch the environment's paths

    assert find(LogBackend, "embedded").name == "embedded"
    assert find(Backend, "my-own").name == "my-own"
    with pytest.raises(PluginError, match=r"installed: file, memory\. If this is a bundle, keep"):
        find(Backend, "unusual")


@pytest.mark.parametrize(
    ("kind", "name", "message"),
    [
        (Backend, "fiel", "no backend named 'fiel'; installed: .*file.*. Did you mean 'file'?"),
        (LogBackend, "file", "no commit log named 'file'; installed: .*. 'file' is a backend"),
    ],
)
def test_an_unknown_name_gets_an_answer(kind: Any, name: str, message: str) -> None:
    with pytest.raises(PluginError, match=message.replace("[", r"\[").replace("?", r"\?")):
        find(kind, name)


@pytest.mark.parametrize("group", ["dengine-sm", "dengine_sm.backends", "dengin_sm"])
def test_a_misspelt_group_is_named(site: Path, group: str) -> None:
    install(site, "mine")
    (site / "toy_mine-1.0.dist-info/entry_points.txt").write_text(f"[{group}]\nmine = toy_mine\n")
    hint = re.escape(f"in the group {group!r}: write [project.entry-points.dengine_sm]")

    for search in (find, find_by_scheme):
        with pytest.raises(PluginError, match=hint):
            search(LogBackend, "mine")


def test_a_broken_plugin_is_listed_with_its_error(site: Path) -> None:
    install(site, "bad", imports="import no_such_thing")

    found = {one.name: one for one in installed(Backend)}

    assert found["file"].plug is not None
    assert f"'no_such_thing' ({site}/toy_bad.py:5)" in str(found["bad"].error)


def test_wrong_options_are_refused_at_once() -> None:
    with pytest.raises(ConfigError) as caught:
        structure_options(find(Backend, "file"), {"max_key_bytes": "a", "nonsense": 1})

    assert len(caught.value.problems) == 2


class Halting(BaseStateMachine):
    """Runs, but forgets what a snapshot must have."""

    start = stop = len = BaseStateMachine.flush
    get = max  # type: ignore[assignment]  # has no signature that Python knows

    def last_applied(self, extra: int) -> Any: ...

    def flush_async(self) -> None: ...  # type: ignore[override]


def test_everything_that_is_wrong_is_told_at_once(tmp_path: Path) -> None:
    findings = check_structure(Halting(tmp_path))

    assert [finding.partition(":")[0] for finding in findings] == [
        "apply_chunk",
        "last_applied",
        "get",
        "generate_snapshot_data",
        "apply_snapshot_from_file",
        "flush_async",
    ]
    assert "observed an unknown signature" in findings[2]
    with pytest.raises(
        PluginError, match="breaks the contract in 6 places:\n  - apply_chunk: missing"
    ):
        check_machine("halting", Halting, Survives.NOTHING)
