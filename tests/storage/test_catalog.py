"""READ-4 on engines without checksums: damage while running is never taken for an absent key."""

import os
import re
import shutil
import tarfile
from contextlib import ExitStack, closing
from itertools import count
from pathlib import Path
from random import Random

import pytest
from support.applications import application_of
from support.effort import EFFORT
from support.nodes import BACKENDS, node_on
from support.variants import usually

from dengine_sm.errors import CorruptionError, StorageError
from dengine_sm.kv import KeyValueStateMachine, Put, encode_command
from dengine_sm.storage import _catalog, _journal, _pages
from dengine_sm.storage._memory import MemoryEngine
from dengine_sm.storage._rows import blocks_of
from dengine_sm.storage._seal_and_scrub import SealAndScrub
from dengine_sm.storage._store import StoredEngine

ON_DISK = sorted({"lmdb", "sqlite"} & {*BACKENDS})
ROWS = {b"key-%04d" % number: b"%d" % number for number in range(0, 600, 2)}
JOURNALED = [b"key-0002", b"key-0302", b"key-0596"]


class Unchecked(MemoryEngine):
    has_checksums = False
    max_key_bytes = 9

    def __init__(self, directory):
        super().__init__(directory)
        super().open()

    def open(self):
        """Keep the rows."""

    close = open

    def write(self, rows):
        assert max(map(len, rows)) <= self.max_key_bytes
        super().write(rows)


def opened(engine, directory):
    store = StoredEngine(engine)
    SealAndScrub(directory, store, lambda rows: blocks_of(rows.scan(b"", None))).open()
    return store


def all_rows(source, start=b"", stop=None):
    with closing(source.view()) as view:
        return [*view.scan(start, stop)]


def filled(directory):
    """Return an engine with most keys in pages, and `JOURNALED` in three rows of the journal."""
    engine = Unchecked(directory)
    engine.max_key_bytes = 100
    store = opened(engine, directory)
    store.write({key: value for key, value in ROWS.items() if key not in JOURNALED})
    for key in JOURNALED:
        store.write({key: ROWS[key]})
    assert len(journal_of(engine)) == len(JOURNALED)
    return engine


def journal_of(engine):
    return dict(all_rows(engine, b"\0\0\3\0", b"\0\0\4"))


def stopped_release(root, backend):
    """Return the state directory of 1602308's data, and a function that makes its engine."""
    with tarfile.open(Path(__file__).parents[1] / "releases/data/1602308.tar.xz") as tar:
        name = f"kv-{backend}-stopped/data/state-1"
        tar.extractall(root, [one for one in tar if one.name.startswith(name)], filter="data")
    plugin = pytest.importorskip(f"dengine_sm_{backend}")
    return root / name, plugin.LMDBEngine if backend == "lmdb" else plugin.SQLiteEngine


def random_key(random):
    return b"\2" + bytes(random.choices(b"\0\1\xfd\xfe\xff", k=random.randrange(8)))


def random_rows(random, present):
    keys = [random_key(random) for _ in range(random.choice([1, 1, 3, 20]))]
    rows = {key: random.choice([b"", b"v", b"w"]) for key in keys}
    if random.random() < 0.3:
        first = random.randrange(len(present) + 1)
        rows |= dict.fromkeys([keys[0], *sorted(present)[first : first + random.randrange(20)]])
    return rows


def applied(model, rows):
    return {key: value for key, value in (model | rows).items() if value is not None}


@pytest.mark.slow
@pytest.mark.parametrize("seed", usually(range(12 * EFFORT), *range(6)))
def test_a_store_with_a_catalog_is_a_map_that_misses_every_lost_row(tmp_path, monkeypatch, seed):
    random = Random(seed)
    for module, name, values in [
        (_pages, "_PAGE_KEYS", [1, 4]),
        (_pages, "_CACHED_BYTES", [0, 2000, 1 << 20]),
        (_journal, "_JOURNAL_BYTES", [200, 1 << 20]),
        (_journal, "_JOURNAL_ROWS", [1, 5, 100]),
        (_catalog, "_ADDED_BYTES", [12, 1000]),
        (_catalog, "_JOURNALED_PAGES", [4, 1000]),
        (_catalog, "_APPENDED_ROWS", [1]),
    ]:
        monkeypatch.setattr(module, name, random.choice(values))
    engine, model, views = Unchecked(tmp_path), {}, []
    store = opened(engine, tmp_path)
    with ExitStack() as stack:
        for _ in range(40):
            if random.random() < 0.1:
                store = opened(engine, tmp_path)
            rows = random_rows(random, model)
            store.get_many([key for key in rows if random.random() < 0.5])
            store.write(rows)
            model = applied(model, rows)
            views.append((stack.enter_context(closing(store.view())), model))

            start, stop = random_key(random), random_key(random)
            within = sorted(row for row in model.items() if start <= row[0] < stop)
            assert all_rows(store, start, stop) == within
            keys = [*rows, start, stop]
            assert [*map(store.get, keys)] == store.get_many(keys) == [*map(model.get, keys)]
            sizes = [*map(len, journal_of(engine).values())]
            assert len(sizes) <= _journal._JOURNAL_ROWS
            assert sum(sizes[:-1]) <= _journal._JOURNAL_BYTES
        for view, then in views:
            assert [*view.scan(b"", None)] == sorted(then.items())
    store = opened(engine, tmp_path)
    for key in model:
        row = engine.get(key)
        engine.write({key: None})
        with pytest.raises(CorruptionError):
            store.get(key)
        engine.write({key: row})
    store.write(dict.fromkeys([*model, start]))
    assert [key for key, _ in all_rows(engine)] == [b"\0\0\2", b"\0\0\3"]


@pytest.mark.parametrize(
    "order", [sorted, reversed, lambda keys: Random(0).sample(keys, len(keys))]
)
def test_the_pages_of_deleted_keys_are_merged(tmp_path, order):
    engine = Unchecked(tmp_path)
    store = opened(engine, tmp_path)
    keys = [b"%04d" % number for number in range(3000)]
    kept = dict.fromkeys(keys[::30], b"")
    store.write(dict.fromkeys(keys, b""))

    deleted = [key for key in order(keys) if key not in kept]
    for first in range(0, len(deleted), 50):
        store.write(dict.fromkeys(deleted[first : first + 50]))

    assert all_rows(store) == [*kept.items()]
    assert len(all_rows(engine, _pages.PAGES, _journal.HEAD)) <= 4


@pytest.mark.slow
def test_random_inserts_write_few_pages(tmp_path, monkeypatch):
    monkeypatch.setattr(_journal, "_JOURNAL_ROWS", 20)
    engine, random, written = Unchecked(tmp_path), Random(0), []
    store, write = opened(engine, tmp_path), engine.write
    engine.write = lambda rows: (written.extend(rows), write(rows))

    for _ in range(100):
        store.write({b"k" + random.randbytes(8): b"" for _ in range(200)})

    assert sum(key.startswith(b"\0\0") for key in written) < 20_000 / 10


@pytest.mark.parametrize("moment", ["before", "after"])
def test_a_view_that_opens_during_writes_has_the_keys_of_its_moment(tmp_path, moment):
    def view():
        del engine.view
        store.write({b"new-1": b""})
        pinned = engine.view()
        store.write({b"new-2": b"", JOURNALED[0]: None})
        return pinned

    def write(rows):
        if moment == "before":
            seen.append(all_rows(store))
        Unchecked.write(engine, rows)
        if moment == "after":
            seen.append(all_rows(store))

    engine, seen = filled(tmp_path), []
    store = opened(engine, tmp_path)
    engine.view, engine.write = view, write

    assert all_rows(store) == sorted((ROWS | {b"new-1": b""}).items())
    assert [len(rows) - len(ROWS) for rows in seen] == ([0, 1] if moment == "before" else [1, 1])


@pytest.mark.parametrize("is_written", [False, True])
def test_a_failed_write_leaves_the_catalog_right(tmp_path, is_written):
    def write(rows):
        del engine.write
        if is_written:
            engine.write(rows)
        raise OSError("no space")

    engine, rows = filled(tmp_path), {b"new-1": b"", JOURNALED[0]: None}
    store, model = opened(engine, tmp_path), applied(ROWS, rows if is_written else {})
    engine.write = write

    with pytest.raises(OSError, match="no space"):
        store.write(rows)

    assert all_rows(store) == sorted(model.items())
    store.write({b"new-2": b"", JOURNALED[1]: None})
    expected = sorted(applied(model, {b"new-2": b"", JOURNALED[1]: None}).items())
    assert all_rows(store) == all_rows(opened(engine, tmp_path)) == expected


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("number", range(3))
def test_damage_to_the_journal_hides_no_lost_row(tmp_path, number, is_lost):
    engine = filled(tmp_path)
    store = opened(engine, tmp_path)
    name, row = [*journal_of(engine).items()][number]
    engine.write({name: None if is_lost else row.replace(b"key", b"kez"), JOURNALED[number]: None})

    with pytest.raises(CorruptionError):
        store.get(JOURNALED[number])
    with pytest.raises(CorruptionError, match="list of new keys is damaged or lost"):
        opened(engine, tmp_path)


@pytest.mark.parametrize("key", [b"key-0000", b"key-0300", b"key-0598", *JOURNALED])
def test_every_read_of_a_lost_row_raises(tmp_path, key):
    engine = filled(tmp_path)
    store = opened(engine, tmp_path)
    engine.write({key: None})

    with closing(store.view()) as view:
        for read in (
            lambda: store.get(key),
            lambda: store.get_many([b"a", key, b"z"]),
            lambda: view.get(key),
            lambda: [*view.scan(b"", None)],
            lambda: next(view.scan(key, None)),
            lambda: [*view.scan(key, key + b"\0")],
            lambda: [*view.scan_ahead(b"", None)],
            lambda: [*view.scan_ahead(key, key + b"\0")],
        ):
            with pytest.raises(CorruptionError, match=key.decode()):
                read()
        assert view.get(b"key-0301") is None


@pytest.mark.parametrize("key", [b"key-0000", b"key-0300", b"key-0598"])
def test_a_scan_by_block_names_a_damaged_row(tmp_path, key):
    engine = filled(tmp_path)
    store = opened(engine, tmp_path)
    engine.write({key: b"x" + engine.get(key)[1:]})

    with closing(store.view()) as view, pytest.raises(CorruptionError, match=key.decode()):
        [*view.scan_ahead(b"", None)]


@pytest.mark.parametrize("key", [b"a", b"key-0301", b"z"])
def test_a_scan_by_block_refuses_a_row_that_the_catalog_lacks(tmp_path, key):
    engine = filled(tmp_path)
    store = opened(engine, tmp_path)
    without_catalog = StoredEngine(engine)
    without_catalog.open()
    without_catalog.write({key: b"sound"})

    with closing(store.view()) as view, pytest.raises(CorruptionError, match="damaged or lost"):
        [*view.scan_ahead(b"", None)]


def test_rows_after_the_last_key_are_listed_without_a_lookup_each(tmp_path, monkeypatch):
    engine = filled(tmp_path)
    store = opened(engine, tmp_path)
    rows = {b"later-%03d" % number: b"v" for number in range(200)}
    with monkeypatch.context() as patch:
        patch.delattr(_pages.Page, "lists")

        store.write(rows)

    assert all_rows(store) == sorted((ROWS | rows).items())


@pytest.mark.parametrize("other", [{b"key-0598": b"v"}, {b"key-0001": b"v"}, {b"none": None}])
def test_a_write_that_only_nearly_appends_keeps_the_catalog_right(tmp_path, other):
    store = opened(filled(tmp_path), tmp_path)
    rows = {b"later-%03d" % number: b"v" for number in range(200)} | other

    store.write(rows)

    assert all_rows(store) == sorted(applied(ROWS, rows).items())


def test_a_row_that_is_lost_with_its_page_raises(tmp_path):
    engine = filled(tmp_path)
    store = opened(engine, tmp_path)
    page = next(key for key, row in all_rows(engine) if b"key-0300" in row)
    engine.write({b"key-0300": None, page: None})

    with pytest.raises(CorruptionError):
        store.get(b"key-0300")


def test_an_interrupted_build_is_repeated(tmp_path, monkeypatch):
    monkeypatch.setattr(_catalog, "_BUILT_ROWS", 100)
    engine = filled(tmp_path)
    engine.write({b"\0\0\3": None})

    assert all_rows(opened(engine, tmp_path)) == sorted(ROWS.items())
    engine.write({b"key-0300": None})
    with pytest.raises(CorruptionError, match="key-0300"):
        opened(engine, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("backend", ON_DISK)
def test_catalog_1_is_replaced_wherever_that_is_interrupted(tmp_path, monkeypatch, backend):
    monkeypatch.setattr(_catalog, "_BUILT_ROWS", 100)
    original, engine_type = stopped_release(tmp_path, backend)
    with closing(engine_type(original)) as engine:
        engine.open()
        assert engine.get(b"\0\0\1")
        expected = all_rows(engine, b"\0\1")

    class Interrupted(engine_type):
        def write(self, rows):
            if next(writes) == last:
                raise OSError("interrupted")
            super().write(rows)

    for last in count():
        directory, writes = shutil.copytree(original, tmp_path / str(last)), count()
        machine = KeyValueStateMachine(directory, Interrupted(directory))
        try:
            machine.start()
        except StorageError:
            machine.start()
        engine, is_done = machine.storage_engine, next(writes) <= last
        assert all_rows(engine, b"\0\1") == expected
        assert engine.get(b"\0\0\1") is None  # or 1602308 would trust the catalog
        engine_type.write(engine, {b"many/000": None})
        with pytest.raises(CorruptionError, match="many/000"):
            machine.get(b"many/000")
        machine.stop()
        if is_done:
            break
    assert last >= 3


@pytest.mark.slow
@pytest.mark.parametrize("backend", ON_DISK)
def test_a_row_that_was_lost_under_catalog_1_is_missed(tmp_path, backend):
    directory, engine_type = stopped_release(tmp_path, backend)
    with closing(engine_type(directory)) as engine:
        engine.open()
        engine.write({b"many/000": None})

    with pytest.raises(CorruptionError, match="a scan finds"):
        KeyValueStateMachine(directory, engine_type(directory)).start()


@pytest.mark.slow
@pytest.mark.parametrize("backend", ON_DISK)
async def test_keys_that_flip_in_the_file_do_not_read_as_absent(tmp_path, backend):
    async with node_on(tmp_path, backend) as node:
        await node.propose_many([encode_command(Put(*row)) for row in ROWS.items()])
    async with node_on(tmp_path, backend) as node:
        machine, raised = application_of(node), 0
        (file,) = (
            path for path in tmp_path.glob("state-1/*") if path.name in {"data.mdb", "state.sqlite"}
        )
        content, descriptor = file.read_bytes(), os.open(file, os.O_WRONLY)
        places = [found.start() for found in re.finditer(b"key-", content)]
        for at in Random(0).sample(places, 20):
            os.pwrite(descriptor, b"K", at)
        for idle in machine.storage_engine._reader._idle if backend == "sqlite" else ():
            idle.connection.execute("PRAGMA shrink_memory")
        for key, value in ROWS.items():
            try:
                assert machine.get(key) == value
            except CorruptionError:
                raised += 1
        os.pwrite(descriptor, content, 0)
    os.close(descriptor)

    assert raised
