"""What a start after a kill reads before it serves, and how it finds damage."""

from __future__ import annotations

import logging
import shutil
import signal
import subprocess
import threading
from pathlib import Path

import pytest
from support.applications import python
from support.nodes import BACKENDS, node_on
from support.polling import until, until_async

from dengine_sm.errors import DEngineError
from dengine_sm.node._state import machine_manager as _machine_manager
from dengine_sm.storage import _store
from dengine_sm.storage._seal_and_scrub import SealAndScrub, may_check_later, seal

sqlite = pytest.importorskip("dengine_sm_sqlite")
pytestmark = pytest.mark.slow

KEYS = [b"key-%04d" % number for number in range(1500)]
VICTIM = """
import asyncio, os, shutil, sys
from pathlib import Path
from support.nodes import node_on
from dengine_sm.kv import Put, encode_command

async def put(node, numbers, value):
    await node.propose_many([encode_command(Put(b"key-%04d" % n, value)) for n in numbers])

async def main(data, backend):
    async with node_on(data, backend) as node:
        await put(node, range(0, 1500, 2), b"old value")
    shutil.copytree(data / "state-1", data.with_name("earlier"))
    async with node_on(data, backend) as node:
        await put(node, range(1500), b"new value")
    async with node_on(data, backend) as node:
        await put(node, [9999], b"last value")
        os.kill(os.getpid(), 9)

for line in sys.stdin:
    backend, data = line.rstrip("\\n").split(" ", 1)
    if not (child := os.fork()):
        asyncio.run(main(Path(data), backend))
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


@pytest.fixture(autouse=True)
def small_states_count_as_large(monkeypatch, caplog):
    monkeypatch.setattr("dengine_sm.storage._seal_and_scrub._SEALED_BYTES", 0)
    caplog.set_level(logging.INFO)


@pytest.fixture
def backend():
    return "sqlite"


@pytest.fixture(scope="module")
def victims():
    """A process that forks one for each test; a copy of killed data would count as changed."""
    with python("-c", VICTIM, stdin=subprocess.PIPE) as process:
        yield process


@pytest.fixture
def data(tmp_path, backend, victims):
    if backend not in BACKENDS:
        pytest.skip(f"{backend} is not installed")
    print(backend, tmp_path / "data", file=victims.stdin, flush=True)
    assert int(victims.stdout.readline()) == -signal.SIGKILL
    return tmp_path / "data"


@pytest.fixture
def scrub_may_begin(monkeypatch):
    event, scrub = threading.Event(), SealAndScrub._scrub

    def held(checks):
        while not event.wait(0.01) and not checks._store.is_closing():
            pass
        scrub(checks)

    monkeypatch.setattr(SealAndScrub, "_scrub", held)
    return event


async def require_all_values(node):
    assert await node.read(b"key-9999") == b"last value"
    assert [await node.read(key) for key in KEYS[::7]] == [b"new value"] * len(KEYS[::7])
    assert dict((await node.scan(b"key-0")).entries) == dict.fromkeys(KEYS[:1000], b"new value")


def flip_a_value(file: Path) -> None:
    file.write_bytes(file.read_bytes().replace(b"new value", b"bad value"))


def lose_a_row(file: Path) -> None:
    file.write_bytes(file.read_bytes().replace(b"key-0700", b"key-070/"))


def roll_a_page_back(file: Path) -> None:
    old, new = (file.parents[2] / "earlier" / file.name).read_bytes(), bytearray(file.read_bytes())
    at = old.index(b"old value", len(old) // 2) // 4096 * 4096
    new[at : at + 4096] = old[at : at + 4096]
    file.write_bytes(new)


def tear_a_page(file: Path) -> None:
    old, new = (file.parents[2] / "earlier" / file.name).read_bytes(), bytearray(file.read_bytes())
    at = old.index(b"old value", len(old) // 2) // 4096 * 4096 + 2048
    new[at : at + 2048] = old[at : at + 2048]
    file.write_bytes(new)


def roll_the_file_back(file: Path) -> None:
    shutil.copy2(file.parents[2] / "earlier" / file.name, file)


def miscount_free_pages(file: Path) -> None:
    """Damage what only the check of the pages reads."""
    with file.open("r+b") as opened:
        content = opened.read()
        at = content.index(b"new value", len(content) // 4) // 4096 * 4096
        opened.seek(at + 7)
        opened.write(bytes([content[at + 7] + 1]))


def as_by_the_disk(damage, data: Path) -> None:
    """Do damage that leaves no trace in the file's times."""
    damage(data / "state-1" / "state.sqlite")
    sqlite.SQLiteEngine(data / "state-1")._stamp.accept(-1)


async def behind_a_seal(damage, data: Path) -> None:
    """Stop cleanly, and do damage that appears only after a start has compared the seal."""
    async with node_on(data, "sqlite"):
        pass
    as_by_the_disk(damage, data)
    seal(data / "state-1", sqlite.SQLiteEngine(data / "state-1"))


@pytest.mark.parametrize(
    ("backend", "checks_first"), [("sqlite", True), ("rocksdb", False), ("lmdb", True)]
)
async def test_which_engines_read_all_rows_before_they_serve(
    data, backend, checks_first, scrub_may_begin, monkeypatch, caplog
):
    rows, pages, scan = [], [], _store.CheckedView.scan_ahead
    check = sqlite.SQLiteEngine._check_pages
    monkeypatch.setattr(
        _store.CheckedView, "scan_ahead", lambda *a: (rows.append(1) or r for r in scan(*a))
    )
    monkeypatch.setattr(sqlite.SQLiteEngine, "_check_pages", lambda *a: pages.append(check(*a)))

    node = node_on(data, backend)
    pages.clear()  # loading the backend has tried its engine
    async with node:
        assert await node.read(b"key-9999") == b"last value"
        assert len(rows) >= len(KEYS) if checks_first else len(rows) < 10
        assert len(pages) == (backend == "sqlite")
        await require_all_values(node)
    assert "rebuilding" not in caplog.text


@pytest.mark.parametrize(
    ("backend", "damage"),
    [("sqlite", one) for one in (flip_a_value, lose_a_row, roll_a_page_back, tear_a_page)]
    + [("sqlite", roll_the_file_back), ("lmdb", lose_a_row)],
)
async def test_a_changed_file_is_checked_first(data, backend, damage, scrub_may_begin, caplog):
    damage(data / "state-1" / {"sqlite": "state.sqlite", "lmdb": "data.mdb"}[backend])

    async with node_on(data, backend) as node:
        assert "rebuilding the state: it does not open" in caplog.text
        await require_all_values(node)


@pytest.mark.parametrize("damage", [flip_a_value, lose_a_row])
async def test_damage_without_a_trace_is_found_before_the_first_read_after_a_kill(
    data, damage, scrub_may_begin, caplog
):
    as_by_the_disk(damage, data)

    async with node_on(data, "sqlite") as node:
        assert "rebuilding the state: it does not open" in caplog.text
        await require_all_values(node)


async def test_new_permissions_cost_a_check_but_no_rebuild(data, caplog):
    (data / "state-1" / "state.sqlite").chmod(0o600)

    async with node_on(data, "sqlite") as node:
        await require_all_values(node)

    assert "rebuilding" not in caplog.text and "background" not in caplog.text


@pytest.mark.parametrize("damage", [flip_a_value, lose_a_row])
async def test_a_read_finds_damage_before_the_scrub(data, damage, scrub_may_begin, caplog):
    await behind_a_seal(damage, data)

    async with node_on(data, "sqlite") as node:
        assert "rebuilding" not in caplog.text
        assert await node.read(b"key-0700") == b"new value"
        assert "rebuilding" in caplog.text


@pytest.mark.parametrize("damage", [flip_a_value, lose_a_row, miscount_free_pages])
async def test_an_idle_node_repairs_what_the_scrub_finds(data, damage, scrub_may_begin):
    await behind_a_seal(damage, data)

    async with node_on(data, "sqlite") as node:
        scrub_may_begin.set()
        await until_async(lambda: not (data / "state-1").exists())
        await require_all_values(node)


async def test_no_snapshot_precedes_the_end_of_the_check(data, scrub_may_begin, monkeypatch):
    await behind_a_seal(miscount_free_pages, data)
    waits = property(lambda checks: scrub_may_begin.set() or checks._scrubbing.is_alive())
    monkeypatch.setattr(SealAndScrub, "is_scrubbing", waits)

    async with node_on(data, "sqlite") as node:
        with pytest.raises(DEngineError, match="is damaged"):
            await node.take_snapshot()
        assert not [*data.glob("snapshots/0*")]
        await until_async(lambda: not (data / "state-1").exists())
        await require_all_values(node)


async def test_a_kill_during_a_repair_leads_to_a_check_first(data, scrub_may_begin, monkeypatch):
    await behind_a_seal(lose_a_row, data)
    state, seen, begin = data / "state-1", [], _machine_manager.begin_state

    def note(*args, **options):
        seen.append(may_check_later(state, sqlite.SQLiteEngine(state)))
        return begin(*args, **options)

    monkeypatch.setattr(_machine_manager, "begin_state", note)
    async with node_on(data, "sqlite") as node:
        await node.read(b"key-0700")

    assert seen == [False]


async def test_a_stop_during_the_check_is_no_damage(data, monkeypatch, caplog):
    await behind_a_seal(lambda file: None, data)
    began, check = threading.Event(), sqlite.SQLiteEngine.check_pages

    def slowly(engine, is_closing):
        began.set()
        until(is_closing)
        check(engine, is_closing)

    monkeypatch.setattr(sqlite, "_CHECK_STEPS", 1)
    monkeypatch.setattr(sqlite.SQLiteEngine, "check_pages", slowly)
    async with node_on(data, "sqlite"):
        await until_async(began.is_set)

    assert "has failed" not in caplog.text
    assert (data / "state-1" / "SEAL").exists()
