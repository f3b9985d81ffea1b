"""Another process, or the node's own, reads the state in use without the directory's lock."""

import asyncio
import os
import shutil
import sys
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from random import Random

import pytest
from support.applications import Inventory, application_of, config_of, node_of
from support.effort import EFFORT
from support.nodes import BACKENDS

from dengine_sm._connect.application.shared_rows import open_shared_rows
from dengine_sm.conformance._harness.fork_server import open_files
from dengine_sm.errors import CorruptionError, StorageError
from dengine_sm.kv import KeyValueStateMachine, MemoryEngine
from dengine_sm.plugins import Backend, find
from dengine_sm.storage import _catalog, _journal, _pages
from dengine_sm.storage._rows import blocks_of
from dengine_sm.storage._seal_and_scrub import SealAndScrub, may_check_later
from dengine_sm.storage._shared import CheckedReader
from dengine_sm.storage._store import StoredEngine


@pytest.fixture(params=sorted({"lmdb", "sqlite"} & {*BACKENDS}))
def backend(request):
    return request.param


def engine_of(backend, directory):
    plug = find(Backend, backend)
    return plug.create(directory, plug.options()).storage_engine


@contextmanager
def opened(engine, directory):
    store = StoredEngine(engine)
    checks = SealAndScrub(directory, store, lambda rows: blocks_of(rows.scan(b"", None)))
    checks.open()
    with closing(checks):
        yield store


def all_rows(source):
    with closing(source.view()) as view:
        return dict(view.scan(b"", None))


async def add(data_dir, backend, item):
    async with node_of(Inventory, data_dir, backend=backend) as node:
        await node.execute(Inventory.add, item)


def has(rows, item):
    return any(item.encode() in key for key in all_rows(rows))


@pytest.mark.slow
async def test_a_reader_outlives_nodes_and_sees_what_they_see(tmp_path, backend):
    await add(tmp_path, backend, "chair")

    with closing(open_shared_rows(tmp_path, config_of(tmp_path, backend=backend))) as rows:
        assert has(rows, "chair")
        with closing(rows.view()) as old:
            before = dict(old.scan(b"", None))
            await add(tmp_path, backend, "table")
            assert before == dict(old.scan(b"", None))
        async with node_of(Inventory, tmp_path, backend=backend) as node:
            await node.execute(Inventory.add, "shelf")
            assert all_rows(application_of(node)._storage.store) == all_rows(rows)
        assert has(rows, "table")
        assert rows.is_current()

    assert open_files(tmp_path) == []


async def test_a_stop_closes_the_files_without_waiting_for_python_to_free_them(tmp_path, backend):
    """Free-threaded Python frees an object only when the thread that has created it runs again."""
    async with node_of(Inventory, tmp_path, backend=backend) as node:
        await node.execute(Inventory.add, "chair")
        not_freed = application_of(node)._MachineOnEngine__files

    assert not_freed is not None
    assert open_files(tmp_path) == []


def test_a_stop_leaves_the_files_of_a_subclass_alone(tmp_path):
    class WithFiles(KeyValueStateMachine):
        def start(self):
            super().start()
            self._files = ["index"]

    machine = WithFiles(tmp_path, MemoryEngine(tmp_path))
    machine.start()

    machine.stop()

    assert machine._files == ["index"]


async def test_a_defragmentation_ends_a_state(tmp_path, backend):
    async with node_of(Inventory, tmp_path, backend=backend) as node:
        await node.execute(Inventory.add, "chair")
        with closing(open_shared_rows(tmp_path, None)) as old:
            assert old.is_current()
            await node.defragment()
            assert not old.is_current()
        with closing(open_shared_rows(tmp_path, None)) as new:
            assert has(new, "chair")


@pytest.mark.slow
async def test_another_directory_at_the_same_path_ends_a_state(tmp_path, backend):
    await add(data := tmp_path / "data", backend, "chair")

    with closing(open_shared_rows(data, None)) as rows:
        assert rows.is_current()
        shutil.rmtree(data)
        assert not rows.is_current()
        await add(data, backend, "table")
        assert not rows.is_current()


async def test_a_state_that_a_node_would_rebuild_is_refused(tmp_path, backend):
    with pytest.raises(StorageError, match="has no state"):
        open_shared_rows(tmp_path / "data", None)
    async with node_of(Inventory, tmp_path / "data", backend=backend):
        shutil.copytree(tmp_path / "data", tmp_path / "copy")

    with pytest.raises(StorageError, match="copied while it was in use"):
        open_shared_rows(tmp_path / "copy", None)


@pytest.mark.parametrize("storage", sorted({"file", "rocksdb"} & {*BACKENDS}))
async def test_other_storages_have_no_shared_rows(tmp_path, storage):
    await add(tmp_path, storage, "chair")

    assert open_shared_rows(tmp_path, None) is None


def test_a_state_without_a_catalog_is_refused(tmp_path, backend):
    with closing(engine_of(backend, tmp_path)) as engine:
        engine.open()
        with pytest.raises(StorageError, match="no catalog yet"):
            CheckedReader(tmp_path, engine_of(backend, tmp_path))

    assert open_files(tmp_path) == []


@pytest.mark.parametrize("seed", range(EFFORT))
def test_views_of_any_age_show_their_rows_and_miss_a_lost_one(tmp_path, backend, monkeypatch, seed):
    monkeypatch.setattr(_pages, "_PAGE_KEYS", 4)
    monkeypatch.setattr(_journal, "_JOURNAL_ROWS", 20)
    monkeypatch.setattr(_catalog, "_ADDED_BYTES", 30)
    random, model, views = Random(seed), {}, []
    keys = [b"key-%d" % number for number in range(300)]
    with (
        opened(engine := engine_of(backend, tmp_path), tmp_path) as store,
        closing(CheckedReader(tmp_path, engine_of(backend, tmp_path))) as reader,
    ):
        for _ in range(200):
            rows = {key: random.choice([None, b"", b"1", b"2"]) for key in random.sample(keys, 2)}
            store.write(rows)
            model = {key: value for key, value in (model | rows).items() if value is not None}
            views.append((reader.view(), model))
            if random.random() < 0.5:
                view, expected = views.pop(random.randrange(-min(len(views), 12), 0))
                assert [*map(expected.get, rows)] == [*map(view.get, rows)]
                assert expected == dict(view.scan(b"", None))
        del view, views
        store.write({b"lost": b"1"})
        engine.write({b"lost": None, keys[0]: b"without a checksum"})

        for key in (b"lost", keys[0]):
            with pytest.raises(CorruptionError):
                reader.view().get(key)


def test_a_view_outlives_its_reader_and_then_releases_all(tmp_path, backend):
    with opened(engine_of(backend, tmp_path), tmp_path) as store:
        store.write({b"key": b"1"})
        reader = CheckedReader(tmp_path, engine_of(backend, tmp_path))
    closed, dropped = reader.view(), reader.view()

    reader.close()

    assert (closed.get(b"key"), dropped.get(b"other")) == (b"1", None)
    with pytest.raises(StorageError, match="the reader is closed"):
        reader.view()
    closed.close()
    del dropped
    assert open_files(tmp_path) == []


def own_locks(directory):
    """/proc/locks would repeat or omit lines while other processes take and release locks."""
    lines = []
    for number in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):  # that of the listing is closed again
            if Path(f"/proc/self/fd/{number}").readlink().parent == directory:
                lines += Path(f"/proc/self/fdinfo/{number}").read_text().splitlines()
    return {tuple(line.split()[4:]) for line in lines if line.startswith("lock:")}


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/locks").exists(), reason="needs a kernel that lists locks")
async def test_seal_and_sync_release_no_locks_and_readers_break_no_seal(
    tmp_path, backend, monkeypatch
):
    monkeypatch.setattr("dengine_sm.storage._seal_and_scrub._SEALED_BYTES", 0)
    await add(tmp_path, backend, "chair")
    state = tmp_path / "state-1"

    with closing(open_shared_rows(tmp_path, None)) as rows:
        assert may_check_later(state, engine_of(backend, state))
        assert (of_reader := own_locks(state))
        await add(tmp_path, backend, "table")
        assert of_reader == own_locks(state)
        assert has(rows, "table")
        assert may_check_later(state, engine_of(backend, state))
        async with node_of(Inventory, tmp_path, backend=backend):
            rows.close()
            assert own_locks(state)


@pytest.mark.parametrize("is_in_cycle", [False, True])
async def test_a_dropped_view_does_not_hold_up_close(tmp_path, monkeypatch, is_in_cycle):
    class Counting(MemoryEngine):
        def view(self):
            view = super().view()
            close = view.close
            unclosed.append(view)
            view.close = lambda: (unclosed.remove(view), close())
            return view

    monkeypatch.setattr("dengine_sm.storage._store._COLLECT_AFTER_MS", 1)
    unclosed, store = [], StoredEngine(Counting(tmp_path))
    store.open()
    store.write({b"key": b"1"})
    holder = [store.view().scan(b"", None)]
    assert (len(unclosed), next(holder[0])) == (1, (b"key", b"1"))
    holder.append(holder if is_in_cycle else None)

    del holder

    await asyncio.wait_for(asyncio.to_thread(store.close), 60)
    assert unclosed == []


def test_dropping_a_closed_view_runs_no_code_that_could_swallow_a_signal(tmp_path, backend):
    with (
        opened(engine_of(backend, tmp_path), tmp_path) as store,
        closing(CheckedReader(tmp_path, engine_of(backend, tmp_path))) as reader,
    ):
        views, events, before = [store.view(), reader.view()], [], sys.getprofile()
        views[0].close()
        views[1].close()

        sys.setprofile(lambda frame, event, _: events.append(event))
        del views
        sys.setprofile(before)

    assert "call" not in events
