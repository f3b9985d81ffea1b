"""python-rocksdb walks forwards over a queue's deleted rows, and stops soon after the queue."""

from __future__ import annotations

from contextlib import closing
from itertools import islice

import pytest
from dengine_sm_rocksdb import RocksDBEngine, _deletes
from dengine_sm_rocksdb._deletes import RecentDeletes

FEW_ROWS = 1000
FEW_BLOCKS = 4 * 4096
VALUE = b"waiting"
KEY_FORMS = {
    "decimal": lambda number: b"job/%06d" % number,
    "binary": lambda number: b"job/" + number.to_bytes(8),
    "with a date": lambda number: b"job/2027-01-04T12:00:00.%06d/payload" % number,
}
JOBS = [*map(KEY_FORMS["decimal"], range(5000))]
FOLLOWING = [b"m/%06d" % number for number in range(20_000)]


@pytest.fixture
def binding():
    return pytest.importorskip("dengine_sm_rocksdb.on_python_rocksdb", exc_type=ImportError)


@pytest.fixture
def engine(tmp_path, binding):
    engine = RocksDBEngine(tmp_path)
    engine.open()
    with closing(engine):
        yield engine


@pytest.fixture
def steps_backwards(binding, monkeypatch) -> list[tuple[bytes, bytes]]:
    """The key at which each step backwards has ended, with the key at which it began."""
    steps = []
    keys_before = binding.Cursor.keys_before

    def noting(cursor, stop):
        for key in keys_before(cursor, stop):
            steps.append((key, stop))
            stop = key
            yield key

    monkeypatch.setattr(binding.Cursor, "keys_before", noting)
    return steps


def count_passed(keys, steps) -> int:
    return sum(low < key < high for low, high in steps for key in keys)


def blocks_read(engine) -> int:
    return int(engine._database._database.get_property(b"rocksdb.block-cache-usage"))


def scan_queue(engine, limit=None) -> list[bytes]:
    with closing(engine.view()) as view:
        return [key for key, _ in islice(view.scan(b"job/", b"job0"), limit)]


@pytest.mark.parametrize("form", KEY_FORMS)
@pytest.mark.parametrize(
    "waiting",
    [[0], [0, *range(4990, 5000)], range(0, 5000, 200)],
    ids=["a stuck job", "a stuck job and new ones", "many stuck jobs"],
)
def test_few_finished_jobs_are_passed_backwards(engine, steps_backwards, form, waiting):
    jobs = [*map(KEY_FORMS[form], range(5000))]
    left = [jobs[number] for number in waiting]
    engine.write(dict.fromkeys(jobs) | dict.fromkeys(left, VALUE))

    assert scan_queue(engine) == left
    assert count_passed(jobs, steps_backwards) < FEW_ROWS


@pytest.mark.parametrize("neighbours", [[], [b"job0"], [b"k", b"l"]])
def test_a_stuck_job_does_not_pay_for_deleted_rows_after_its_queue(
    engine, steps_backwards, neighbours
):
    engine.write(dict.fromkeys(FOLLOWING) | {b"z": VALUE})
    engine.flush()
    engine.write(dict.fromkeys(JOBS) | dict.fromkeys([JOBS[0], *neighbours], VALUE))

    assert scan_queue(engine) == JOBS[:1]
    assert blocks_read(engine) < FEW_BLOCKS
    if neighbours:
        assert count_passed(JOBS, steps_backwards) < FEW_ROWS


def test_new_jobs_end_the_walk_before_the_deleted_rows_after_the_queue(engine, steps_backwards):
    left = [JOBS[0], *JOBS[-3:]]
    engine.write(dict.fromkeys(FOLLOWING))
    engine.flush()
    engine.write(dict.fromkeys(JOBS) | dict.fromkeys(left, VALUE))

    assert scan_queue(engine) == left
    assert blocks_read(engine) < FEW_BLOCKS
    assert count_passed(JOBS, steps_backwards) < FEW_ROWS


def test_the_last_row_may_directly_follow_the_stuck_job(engine):
    left = [JOBS[0], JOBS[0] + b"\0"]
    engine.write(dict.fromkeys(JOBS + FOLLOWING) | dict.fromkeys(left, VALUE))

    with closing(engine._database.cursor()) as cursor:
        assert [*cursor.rows_through(left[1], last=left[1])] == [(left[1], VALUE)]
    assert scan_queue(engine) == left


def test_the_sample_keeps_only_the_beginning_of_a_long_key(monkeypatch):
    monkeypatch.setattr(_deletes, "_ONE_IN", 1)
    monkeypatch.setattr(_deletes, "_FEW_KEYS", 0)
    deletes = RecentDeletes()

    deletes.note_write({b"k" * 100_000: None})

    assert deletes.after_a_few(b"") == b"k" * 512


def test_the_sample_forgets_the_keys_that_were_deleted_first(monkeypatch):
    monkeypatch.setattr(_deletes, "_ONE_IN", 1)
    monkeypatch.setattr(_deletes, "_FEW_KEYS", 0)
    monkeypatch.setattr(_deletes, "_MOST_KEYS", 2)
    deletes = RecentDeletes()

    for key in (b"c", b"b", b"c", b"a"):
        deletes.note_write({key: None, b"written": VALUE})

    assert [*map(deletes.after_a_few, (b"", b"a", b"c"))] == [b"a", b"c", None]

    deletes.note_write({b"d": None})

    assert [*map(deletes.after_a_few, (b"", b"a"))] == [b"a", b"d"]
