"""The key order of the engine in memory, while it is written."""

import random

import pytest

from dengine_sm.kv import MemoryEngine
from dengine_sm.storage import _memory
from dengine_sm.storage import _sorting as sorting

pytestmark = pytest.mark.free_threaded


@pytest.fixture
def engine(tmp_path, monkeypatch):
    for name, value in {"RUN": 16, "_PAGE": 8, "_STEP": 5}.items():
        monkeypatch.setattr(_memory, name, value)
    monkeypatch.setattr(sorting, "RUN", 16)
    monkeypatch.setattr(sorting, "_SAMPLED", 4)
    return MemoryEngine(tmp_path)


def key(number):
    return b"k%04d" % number


@pytest.mark.parametrize("seed", range(8))
def test_interleaved_scans_return_the_rows_of_their_views(engine, seed):
    rng, rows, scans = random.Random(seed), {}, []
    for step in range(80):
        changes = {
            key(rng.randrange(400)): rng.choice([None, b"", b"%d" % step])
            for _ in range(rng.choice([1, 10, 150]))
        }
        rng.choice([engine.write, engine.write_in_steps])(changes)
        rows |= changes
        if rng.random() < 0.3:
            expected = sorted(row for row in rows.items() if row[1] is not None)
            scans.append((engine.view().scan(b"k", None), iter(expected)))
        for scan, expected in rng.sample(scans, len(scans) // 2):
            for _ in range(rng.randrange(20)):
                assert next(expected, None) == next(scan, None)
    for scan, expected in scans:
        assert [*expected] == [*scan]


def test_a_scan_does_not_sort_the_keys_written_after_its_view(engine):
    engine.write({key(number): b"old" for number in range(50)})
    scan = engine.view().scan(b"k", None)
    next(scan)

    engine.write({key(number): b"new" for number in range(50, 60)})

    assert (len([*scan]), engine.unsorted_keys(None)) == (49, 10)


@pytest.mark.parametrize("order", ["ascending", "descending", "random"])
def test_keys_are_sorted_in_short_parts(order):
    keys = [b"%08d" % number for number in range(60_000)]
    given = keys[::-1] if order == "descending" else [*keys]
    if order == "random":
        random.Random(0).shuffle(given)

    parts = [*sorting.sorted_parts(given)]

    assert keys == [one for part in parts for one in part]
    assert max(map(len, parts)) < 2 * sorting.RUN


def test_keys_that_come_and_go_after_a_scan_are_forgotten(engine):
    engine.write(before := {key(number): b"v" for number in range(20)})
    scan = engine.view().scan(b"", None)
    first = next(scan)

    for number in range(500):
        engine.write({key(number): None, key(number + 20): b"v"})
        assert len(engine._unordered or ()) <= 20

    assert [*before.items()] == [first, *scan]
    assert [*map(key, range(500, 520))] == [one for one, _ in engine.view().scan(b"", None)]
