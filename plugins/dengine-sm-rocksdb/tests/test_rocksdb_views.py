"""Views show the rows of their moment, and read no deleted rows outside their ranges."""

from __future__ import annotations

import random
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import islice, product

import dengine_sm_rocksdb
import pytest
from dengine_sm_rocksdb import RocksDBEngine, RocksDBView

pytestmark = pytest.mark.usefixtures("binding_module")

KEYS = [bytes(key) for size in (1, 2, 3) for key in product(b"\0ab\xff", repeat=size)]
DELETED = [b"m/%06d" % number for number in range(10_000)]
FEW_BLOCKS = 4 * 4096
"""The deleted rows fill about 30 blocks."""


@pytest.fixture
def engine(tmp_path, binding_module):
    engine = RocksDBEngine(tmp_path)
    engine.open()
    with closing(engine):
        yield engine


def between(rows, start, stop):
    return [
        row for row in sorted(rows.items()) if start <= row[0] and (stop is None or row[0] < stop)
    ]


@pytest.mark.parametrize(("seed", "one_in"), [*product(range(4), [32]), (1, 1), (2, 1)])
def test_views_agree_with_a_dict_during_writes(tmp_path, monkeypatch, seed, one_in):
    monkeypatch.setattr("dengine_sm_rocksdb._deletes._ONE_IN", one_in)
    monkeypatch.setattr(dengine_sm_rocksdb, "_MOST_LATER_KEYS", 60)
    monkeypatch.setattr(dengine_sm_rocksdb, "_BYTES_PER_ITERATOR", (10, 1 << 20)[seed % 2])
    rng = random.Random(seed)
    share_of_puts = (0.05, 0.3, 0.6, 0.9)[seed]
    engine = RocksDBEngine(tmp_path)
    engine.open()
    rows = {}
    views = [(engine.view(), {}, [])]

    with closing(engine):
        for step in range(4000):
            view, pinned, scans = rng.choice(views)
            choice = rng.random()
            if step % 700 == 699:
                engine.flush()
            elif choice < 0.1:
                keys = rng.sample(KEYS, rng.randrange(8))
                changes = {
                    key: rng.randbytes(step % 3) if rng.random() < share_of_puts else None
                    for key in keys
                }
                engine.write(changes)
                rows = {key: value for key, value in (rows | changes).items() if value is not None}
            elif choice < 0.15:
                views.append((engine.view(), rows, []))
                if len(views) > 3:
                    views.pop(rng.randrange(3))[0].close()
            elif choice < 0.3:
                key = rng.choice(KEYS)
                assert pinned.get(key) == view.get(key)
            elif choice < 0.5 or not scans:
                start = rng.choice([b"", *KEYS])
                stop = rng.choice(KEYS) if rng.random() < 0.8 else None
                scans.append((iter(between(pinned, start, stop)), view.scan(start, stop)))
            else:
                expected, observed = rng.choice(scans[-3:])
                count = rng.choice([1, 2, 5, 100])
                assert list(islice(expected, count)) == list(islice(observed, count))


def test_a_view_shows_whole_writes_of_another_thread(engine):
    def state(number):
        return {b"k/%03d" % (number + offset): b"%d" % number for offset in range(3)}

    def write():
        try:
            for number in range(1, 900):
                engine.write(
                    dict.fromkeys(state(number - 1)) | state(number) | {b"n": b"%d" % number}
                )
        finally:
            has_ended.set()

    engine.write(state(0) | {b"n": b"0"})
    has_ended = threading.Event()
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(1) as pool:
            writer = pool.submit(write)
            while not has_ended.is_set():
                with closing(engine.view()) as view:
                    expected = state(int(view.get(b"n")))
                    assert expected == dict(view.scan(b"k/", b"k0"))
                    assert expected == dict(islice(view.scan(b"k/", None), 3))
            writer.result()
    finally:
        sys.setswitchinterval(interval)


def ten_rows(prefix):
    return {prefix + b"%d" % number: b"value" for number in range(10)}


@pytest.fixture
def aged(engine):
    """The engine has ten rows on each side of many deleted rows, and an empty block cache."""
    engine.write(ten_rows(b"a/") | ten_rows(b"z/") | dict.fromkeys(DELETED))
    engine.flush()
    return engine


def bytes_read(engine) -> int:
    """Return the size of the blocks that RocksDB has read from its table files."""
    native = engine._database._database
    if hasattr(native, "get_property"):
        return int(native.get_property(b"rocksdb.block-cache-usage"))
    return native.property_int_value("rocksdb.block-cache-usage")


def first(count, rows):
    return dict(islice(rows, count))


READS = {
    "get the row before": (lambda view: view.get(b"a/9"), b"value"),
    "get a deleted row": (lambda view: view.get(DELETED[0]), None),
    "get an absent row": (lambda view: view.get(b"b"), None),
    "the range before": (lambda view: dict(view.scan(b"a/", b"a0")), ten_rows(b"a/")),
    "the range after": (lambda view: dict(view.scan(b"z/", b"z0")), ten_rows(b"z/")),
    "a range of one row": (lambda view: dict(view.scan(b"a/9", b"b")), {b"a/9": b"value"}),
    "a range up to a deleted row": (lambda view: dict(view.scan(b"", DELETED[5])), ten_rows(b"a/")),
    "the first row": (lambda view: first(1, view.scan(b"a/9", b"n")), {b"a/9": b"value"}),
    "a limit": (lambda view: first(10, view.scan(b"a/", b"n")), ten_rows(b"a/")),
    "a limit without a stop": (lambda view: first(10, view.scan(b"", None)), ten_rows(b"a/")),
    "a reversed range": (lambda view: dict(view.scan(b"c", b"b")), {}),
    "an empty range": (lambda view: dict(view.scan(b"b", b"c")), {}),
}
LATER_WRITES = {
    "no write": {},
    "a write": {b"a/0": None, b"a/1": b"new", b"a/9": None, b"a/99": b"new", b"b/1": b"new"},
}


@pytest.mark.parametrize("later", LATER_WRITES)
def test_a_read_skips_no_deleted_rows_that_it_does_not_need(aged, binding_module, later):
    with closing(aged.view()) as view:
        if LATER_WRITES[later]:
            aged.write(LATER_WRITES[later])

        for name, (read, expected) in READS.items():
            assert expected == read(view), name
            if name != "an empty range" or binding_module.__name__.endswith("rocksdict"):
                assert bytes_read(aged) < FEW_BLOCKS, name

        # The count notices a walk over the deleted rows.
        assert dict(view.scan(b"m", b"n")) == {}
        assert bytes_read(aged) > 5 * FEW_BLOCKS


def test_a_page_does_not_pay_for_the_deleted_end_of_its_range(engine):
    live = {b"k/%06d/title" % number: b"value" for number in range(100)}
    engine.write(live | {b"k/9" + key: None for key in DELETED})
    engine.flush()

    with closing(engine.view()) as view:
        assert first(20, view.scan(b"k/", b"k0")) == first(20, live.items())

    assert bytes_read(engine) < FEW_BLOCKS


def test_an_old_view_keeps_few_later_keys(tmp_path):
    key = bytes(range(50))
    references = sys.getrefcount(key)
    engine = RocksDBEngine(tmp_path)
    engine.open()
    engine.write({key: b"value"})

    with closing(engine), closing(engine.view()) as view:
        engine.write({key: None})
        for _ in range(4):
            engine.write(dict.fromkeys(DELETED))

        assert references == sys.getrefcount(key)
        assert list(view.scan(b"", b"z")) == [(key, b"value")]


@pytest.mark.parametrize("closes_the_view", [True, False])
def test_views_and_scans_may_outlive_the_engine(engine, closes_the_view):
    engine.write(ten_rows(b"a/"))
    view = engine.view()
    scans = [view.scan(b"", b"b"), view.scan(b"", None)]
    assert [len(first(3, scan)) for scan in scans] == [3, 3]

    if closes_the_view:
        view.close()
    engine.close()
    engine.open()  # this fails if an iterator has kept the directory locked
    view.close()
    del view, scans

    assert engine.get(b"a/0") == b"value"


def test_a_view_notices_a_damaged_block(engine, tmp_path):
    rows = {b"%04d" % number: random.Random(number).randbytes(200) for number in range(1000)}
    engine.write(rows)
    engine.close()
    table = max(tmp_path.glob("*.sst"))
    content = bytearray(table.read_bytes())
    content[len(content) // 2] ^= 1
    table.write_bytes(content)
    engine.open()
    reads = [
        lambda view: list(map(view.get, rows)),
        lambda view: list(view.scan(b"", None)),
        lambda view: list(view.scan(b"", b"z")),
        lambda view: [next(view.scan(key, b"z")) for key in rows],
    ]
    errors = []

    with closing(engine.view()) as view:
        for read in reads:
            with pytest.raises(Exception, match=r"[Cc]orruption") as error:
                read(view)
            errors.append(error)

    # The tracebacks are still alive, and must not keep the database open.
    engine.close()
    engine.open()


def test_a_view_of_a_plain_cursor_scans_its_range(tmp_path):
    with closing(dengine_sm_rocksdb.Database(tmp_path)) as database:
        database.write(ten_rows(b"a/") | ten_rows(b"b/"))
        with closing(RocksDBView(database.cursor())) as view:
            database.write({b"a/0": None})

            assert ten_rows(b"a/") == dict(view.scan(b"a/", b"b/0"))
