"""The guide to the twenty methods, its example plugin and the three-node examples."""

from __future__ import annotations

import asyncio
import inspect
import json
import os
import re
import runpy
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.effort import EFFORT
from support.variants import checks, usually

from dengine_sm import (
    BaseStateMachine,
    CorruptionError,
    Entry,
    LogId,
    SnapshotMetadata,
    StateMachine,
)

ROOT = Path(__file__).parents[2]
PLUGIN = ROOT / "examples/dengine-sm-documents"
MODULE = PLUGIN / "dengine_sm_documents.py"
PAGE = (ROOT / "docs/plugins/twenty-methods.md").read_text()
_, *EXCERPTS = re.findall(r"^```py\n(.*?)^```", PAGE, re.S | re.M)
METHODS = {
    name: method
    for name, method in vars(StateMachine).items()
    if inspect.isfunction(method) and not name.startswith("_")
}


def python(*arguments: str | Path, cwd: Path, site: Path | None = None) -> str:
    paths = [str(path) for path in (site, os.environ.get("PYTHONPATH")) if path]
    finished = subprocess.run(
        [sys.executable, *arguments],
        cwd=cwd,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(paths)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert finished.returncode == 0, finished.stdout + finished.stderr
    return finished.stdout


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the plugin installed, from a copy: a build leaves files in its source."""
    work = tmp_path_factory.mktemp("documents")
    shutil.copytree(PLUGIN, work / "source", ignore=shutil.ignore_patterns("build", "*.egg-info"))
    offline = ["--no-deps", "--no-index", "--no-build-isolation", "--disable-pip-version-check"]
    python("-m", "pip", "install", *offline, "--target", "site", "./source", cwd=work)
    return work / "site"


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Any]:
    machine = runpy.run_path(str(MODULE))["DocumentStore"](tmp_path)
    machine.start()
    yield machine
    machine.stop()


async def apply(store: Any, *commands: bytes | dict[str, Any]) -> list[bytes | None]:
    """Apply commands as one chunk; return None or the reason for the rejection of each."""
    encoded = [one if isinstance(one, bytes) else json.dumps(one).encode() for one in commands]
    numbered = enumerate(encoded, store.last_applied().index + 1)
    results = await store.apply_chunk([Entry(index, 1, 0, 0, data) for index, data in numbered])
    assert [one.succeeded for one in results] == [one.value is None for one in results]
    return [one.value for one in results]


def test_the_page_has_excerpts() -> None:
    assert EXCERPTS  # or the next test would be skipped


@pytest.mark.parametrize("excerpt", EXCERPTS, ids=lambda excerpt: excerpt.partition("\n")[0])
def test_the_page_quotes_the_plugins(excerpt: str) -> None:
    search = ROOT / "examples/dengine-sm-search/dengine_sm_search.py"
    sources = MODULE.read_text() + search.read_text()

    assert any(textwrap.indent(excerpt, " " * n) in sources for n in (0, 4, 8))


def test_the_page_shows_the_entry_point() -> None:
    entry_point = re.findall(r"```toml\n(\[project.*?)```", PAGE, re.S)[0]

    assert entry_point in (PLUGIN / "pyproject.toml").read_text()


def test_documents_survive_a_restart_and_a_snapshot(tmp_path: Path) -> None:
    names = runpy.run_path(str(MODULE))
    encode, new_store = names["encode"], names["DocumentStore"]
    create = encode({"op": "put", "id": "ann", "document": {"city": "Oslo"}, "if_version": 0})
    merge = encode({"op": "merge", "id": "ann", "document": {"age": 36}})
    chunk = [
        Entry(index=index, term=1, time_ms=0, elapsed_ms=0, data=data)
        for index, data in enumerate([create, merge, create], start=1)
    ]
    store, replica = new_store(tmp_path / "store"), new_store(tmp_path / "replica")
    snapshot = tmp_path / "snapshot"
    snapshot.mkdir()

    store.start()
    results = asyncio.run(store.apply_chunk(chunk))
    store.stop()
    store.start()
    last = store.last_applied()
    checksum = asyncio.run(store.generate_snapshot_data(snapshot, last))
    replica.start()
    asyncio.run(replica.apply_snapshot_from_file(SnapshotMetadata(last, checksum), snapshot))

    assert [result.succeeded for result in results] == [True, True, False]
    for machine in (store, replica):
        assert machine.last_applied() == LogId(term=1, index=3)
        assert machine.get(b"ann") == b'{"document":{"age":36,"city":"Oslo"},"version":2}'
        machine.stop()


def test_the_example_writes_the_methods_that_the_base_class_does_not_supply() -> None:
    expected = [name for name in METHODS if not hasattr(BaseStateMachine, name)]

    observed = re.findall(r"^    (?:async )?def ([a-z]\w+)\(", PAGE.partition("## Run it")[0], re.M)

    assert (len(METHODS), len(expected)) == (20, 8)
    assert sorted(expected) == sorted(observed)


@pytest.mark.slow
def test_the_benchmark_runs(site: Path, tmp_path: Path) -> None:
    output = python("-W", "error", PLUGIN / "benchmark.py", cwd=tmp_path, site=site)

    assert output.startswith("10,000 documents, ")


@pytest.mark.slow
def test_the_installed_plugin_passes_the_kit(site: Path, tmp_path: Path) -> None:
    kit = ["-m", "dengine_sm.cli", "conformance", "documents", "--profile", "quick"]

    expected = {"APPLY-2", "CRASH-1"}
    expected |= {"CRASH-4", "SNAP-1", "READ-4", "DET-1"} if EFFORT > 1 else set()
    python(*kit, "--json", "result.json", "--", *checks(*expected), cwd=tmp_path, site=site)

    clauses = json.loads((tmp_path / "result.json").read_text())["clauses"]
    passed = {one["clause"] for one in clauses if one["outcome"] == "passed"}
    assert expected <= passed


@pytest.mark.slow
@pytest.mark.parametrize("backend", usually(["rocksdb", "documents"], "documents"))
def test_three_nodes_print_what_their_docstring_shows(
    backend: str, site: Path, tmp_path: Path
) -> None:
    script = ROOT / f"examples/three_nodes/on_{backend}.py"

    output = python("-W", "error", script, cwd=tmp_path, site=site)

    assert f"node-3 ({backend})" in output
    assert textwrap.indent(output, "    ") in script.read_text()


def test_the_store_inherits_from_nothing(store: Any) -> None:
    assert type(store).__bases__ == (object,)
    assert METHODS.keys() <= vars(type(store)).keys()


async def test_put_replaces_merge_updates_and_delete_removes(store: Any) -> None:
    await apply(
        store,
        {"op": "put", "id": "a", "document": {"old": 1}},
        {"op": "put", "id": "a", "document": {"x": 1, "y": 1}},
        {"op": "merge", "id": "a", "document": {"y": 2}},
        {"op": "merge", "id": "b", "document": {}},
    )
    assert store.len() == 2

    await apply(store, {"op": "delete", "id": "b"}, {"op": "delete", "id": "absent"})

    assert json.loads(store.get(b"a")) == {"version": 3, "document": {"x": 1, "y": 2}}
    assert store.get(b"b") is None


async def test_a_retry_with_a_version_is_rejected(store: Any) -> None:
    create = {"op": "put", "id": "a", "document": {}, "if_version": 0}

    observed = await apply(store, create, create)

    assert observed == [None, b"version conflict: the version is 1"]


@pytest.mark.parametrize(
    "command",
    [
        b"\xff",
        b"[]",
        b'{"op": "delete"}',
        b'{"op": "delete", "id": "\\ud800"}',
        b'{"op": "delete", "id": "a", "if_verison": 1}',
        b'{"op": "drop", "id": "a"}',
        b'{"op": "put", "id": "a", "document": []}',
        *(
            b'{"op": "put", "id": "a", "document": {"x": %b}}' % value
            for value in (b"NaN", b"1e999", b"1" * 21, b"[" * 31 + b"]" * 31, b"[" * 100_000)
        ),
    ],
    ids=lambda command: ascii(command[:60]),
)
async def test_a_bad_command_is_rejected(store: Any, command: bytes) -> None:
    [reason] = await apply(store, command)

    assert reason
    assert store.is_empty()
    assert store.last_applied() == LogId(1, 1)


@pytest.mark.parametrize("name", ["", "two words\n", "Zoë"])
async def test_any_text_survives_a_restart(store: Any, name: str) -> None:
    document = {"text": '\\"\n' + "[" * 100}
    await apply(store, {"op": "put", "id": name, "document": document})

    store.stop()
    store.start()

    assert document == json.loads(store.get(name.encode()))["document"]


async def test_a_flipped_bit_in_the_checkpoint_is_detected(store: Any, tmp_path: Path) -> None:
    await apply(store, {"op": "put", "id": "a", "document": {"city": "Oslo"}})
    store.stop()
    [checkpoint] = tmp_path.iterdir()
    checkpoint.write_bytes(checkpoint.read_bytes().replace(b"Oslo", b"oslo"))

    with pytest.raises(CorruptionError, match="checksum mismatch"):
        store.start()


async def test_a_reset_survives_a_restart(store: Any) -> None:
    await apply(store, {"op": "put", "id": "a", "document": {}})
    store.flush()

    await store.reset()
    store.stop()
    store.start()

    assert (store.last_applied(), store.len()) == (LogId.ZERO, 0)
