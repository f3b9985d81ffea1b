"""A chunk writes a large history ahead, and stays atomic for every reader and after a kill."""

from __future__ import annotations

import asyncio
import itertools
import random
import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing

import pytest
from support.effort import EFFORT
from support.kv_machines import entries_of, machine_on, snapshot_of
from support.nodes import BACKENDS, JournalEngine, source_of
from support.polling import until_async

from dengine_sm.conformance._subject.key_value_model import KeyValueModel
from dengine_sm.contract import ApplyResult
from dengine_sm.errors import CorruptionError, RevisionError, StorageError
from dengine_sm.kv import (
    Compact,
    Configure,
    Delete,
    GrantLease,
    KeepAlive,
    KeyValueStateMachine,
    Put,
    Range,
    RevokeLease,
    Transaction,
    encode_command,
)
from dengine_sm.kv._chunk_store import LongChunkStore
from dengine_sm.kv._events import AbridgedEvent
from dengine_sm.kv._execution import Execution
from dengine_sm.kv._history import history_key
from dengine_sm.kv._machine import abridged_page, completed_events
from dengine_sm.kv._state import AFTER_HISTORY, HISTORY
from dengine_sm.storage._rows import STATE

KEYS = [b"k%02d" % number for number in range(24)]
EVERYTHING = Delete(b"k", b"l")
FILL = [Put(key, key * 30) for key in KEYS]
ON_DISK = [one for one in BACKENDS if one not in ("file", "journal")]

LOW_LIMITS = {
    "kv._chunk_history._HELD_BYTES": 200,
    "kv._chunk_history._TRIMMED_ROWS": 1,
    "kv._history.HISTORY_ROW_BYTES": 200,
    "kv._earlier.LARGE_REVISION_BYTES": 150,
    "kv._events.LARGE_REVISION_BYTES": 150,
    "kv._deadline_queue._MOST_REMEMBERED": 3,
    "kv._deadline_queue._PAGE_ROWS": 2,
    "storage._store._RECENT_BYTES": 2000,
    "storage._store._LEADING_BYTES": 100,
    "storage._store.StoredEngine.step_keys": 2,
    "kv._execution._ANSWER_BYTES": 1500,
    "conformance._subject.key_value_model._ANSWER_BYTES": 1500,
}


@pytest.fixture(autouse=True)
def low_limits(monkeypatch):
    for name, value in LOW_LIMITS.items():
        monkeypatch.setattr(f"dengine_sm.{name}", value)


class Observed(JournalEngine):
    """Calls `after_write` with the rows of each write."""

    def after_write(self, rows):
        pass

    def write(self, rows):
        super().write(rows)
        self.after_write(rows)


def observed_machine(directory):
    engine = Observed(directory)
    machine = KeyValueStateMachine(directory, engine)
    machine.start()
    return machine, engine


def entries(*commands):
    return entries_of([(encode_command(command), 0) for command in commands])


def rows_ahead(machine):
    """Return the keys of the history's rows that lie above the machine's revision."""
    with closing(machine.storage_engine.view()) as view:
        start = history_key(machine.revisions()[0] + 1)
        return [key for key, _ in view.scan(start, AFTER_HISTORY)]


def random_commands(rng):
    """Return a few commands that belong together."""
    key, end = sorted(rng.sample(KEYS, 2))
    lease = rng.randint(1, 3)
    some = rng.sample(KEYS, rng.randint(4, 20))
    earlier = Range(key, end, limit=2, revision=rng.randint(1, 90))

    def value():
        return rng.randbytes(rng.choice([0, 10, 90]))

    return rng.choice(
        [
            *[[Put(one, value()) for one in some]] * 4,
            [Put(one, value(), rng.choice([5, 40, 300])) for one in some],
            [
                GrantLease(rng.choice([30, 500]), lease),
                *(Put(one, value(), lease=lease) for one in some),
            ],
            [KeepAlive(lease)],
            [RevokeLease(lease)],
            [Delete(one) for one in some],
            [Delete(key, end, returns_previous=True)],
            [EVERYTHING],
            [Transaction((), (Delete(key, end), earlier))],
            # The answer is too large if the store has many keys, and then the deletes are undone.
            [Transaction((), (Delete(b"k", key), Delete(key, b"l", returns_previous=True)))],
            [Transaction((), (Put(b"t", b"", 20), EVERYTHING, *[Range(b"t")] * 12))],
            # A delete without an end may change a key a second time in its revision.
            [Transaction((), (Put(end, value()), Delete(key, b"\0")))],
            [Transaction((), (Delete(key, b"\0"), Put(end, value())))],
            [Compact(rng.randint(1, 90))],
        ]
    )


def random_log(rng):
    commands = [Configure(100, 100, 4, rng.choice([3000, 9000, 30_000]))]
    while len(commands) < 110:
        commands += random_commands(rng)
    steps_ms = [0, 0, 1, 1, 2, 7, -3]
    log = [(encode_command(command), rng.choice(steps_ms)) for command in commands]
    return entries_of([(b"", 1000), *log])


def chunks_of(log, rng):
    while log:
        size = rng.choice([1, 3, 20, 60])
        yield log[:size]
        log = log[size:]


def watched(machine):
    """Return all events in the way of a server: in pages, whose abridged events are completed."""
    events, reached = [], max(machine.revisions()[1], 1) - 1
    while reached < machine.revisions()[0]:
        reached, page = abridged_page(machine, reached + 1, b"", b"\0", 700)
        while any(isinstance(one, AbridgedEvent) for one in page):
            part = completed_events(machine, page, 100)
            events += part
            page = page[len(part) :]
        events += page
    return events


def earlier_states(store, revisions):
    oldest, newest = max(revisions[1], 1), revisions[0]
    picked = range(oldest, newest + 1, 1 + (newest - oldest) // 3)
    return [store.range(Range(b"k05", b"l", revision=one)) for one in picked]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3 if EFFORT == 1 else 5 * EFFORT))
def test_no_division_into_chunks_and_no_kill_changes_the_outcome(tmp_path, seed):
    rng = random.Random(seed)
    log = random_log(rng)
    paths = (tmp_path / str(number) for number in itertools.count())
    model, single = KeyValueModel(), machine_on("file", next(paths))
    machine, engine = observed_machine(next(paths))
    expected = {}
    writes = []

    async def everything_of(one):
        assert watched(one) == one.events(0)[1]
        return (
            await snapshot_of(one, next(paths)),
            one.events(0),
            earlier_states(one, one.revisions()),
        )

    async def check_between_writes(chunk):
        index = machine.last_applied().index
        assert await everything_of(machine) == expected[index]

        killed = source_of("journal").create(shutil.copytree(machine.directory, next(paths)))
        killed.start()
        assert not rows_ahead(killed)
        for part in chunks_of(log[index : chunk[-1].index], rng):
            await killed.apply_chunk(part)
        assert await everything_of(killed) == expected[chunk[-1].index]
        killed.stop()

    async def apply(chunk, checker):
        results = []
        for entry in chunk:
            results.append(ApplyResult(entry.index, *model.apply(entry)))
            assert [*await single.apply_chunk([entry])] == results[-1:]
        expected[chunk[-1].index] = await everything_of(single)
        assert single.events(0) == (model.revision, model.events)
        assert earlier_states(single, single.revisions()) == earlier_states(
            model, single.revisions()
        )

        def after_write(rows):
            writes.append(rows)
            if STATE not in rows:
                checker.submit(asyncio.run, check_between_writes(chunk)).result()

        engine.after_write = after_write
        count = len(writes)
        machine.prepare(log[chunk[0].index - 1 :])  # which is never committed
        assert len(writes) == count

        assert [*await machine.apply_chunk(chunk)] == results
        assert await everything_of(machine) == expected[chunk[-1].index]
        assert not rows_ahead(machine)

    async def run():
        expected[0] = await everything_of(single)
        with ThreadPoolExecutor(1) as checker:
            for chunk in chunks_of(log, rng):
                await apply(chunk, checker)

    asyncio.run(run())
    machine.stop()
    assert any(STATE not in rows for rows in writes)


@pytest.mark.parametrize("backend", ON_DISK)
async def test_an_undone_transaction_leaves_no_history(tmp_path, backend):
    undone = Transaction((), (Delete(b"k", b"k12"), Delete(b"k12", b"l", returns_previous=True)))
    log = entries(*FILL, Delete(KEYS[0]), undone, Put(b"a", b""), Delete(b"k", b"k09"))
    machine, single = machine_on(backend, tmp_path / "a"), machine_on("file", tmp_path / "b")
    await single.apply_chunk(log)
    await machine.apply_chunk(log[:24])

    results = await machine.apply_chunk(log[24:])

    assert [one.succeeded for one in results] == [True, False, True, True]
    assert machine.events(0) == single.events(0)
    assert await snapshot_of(machine, tmp_path / "c") == await snapshot_of(single, tmp_path / "d")
    machine.stop()


async def test_a_key_that_a_large_revision_changes_twice_is_read_as_it_was(tmp_path):
    machine, _ = observed_machine(tmp_path)
    twice = (Delete(b"k", KEYS[3]), Put(KEYS[20], b"between"), Delete(KEYS[19], b"\0"))
    log = entries(*FILL, Transaction((), twice))
    await machine.apply_chunk(log[:-1])
    await machine.apply_chunk(log[-1:])

    earlier = machine.range(Range(b"k", b"l", revision=25))

    assert [one.value for one in earlier.entries] == [put.value for put in FILL]
    machine.stop()


async def test_a_small_chunk_and_a_start_write_nothing_more(tmp_path):
    machine, engine = observed_machine(tmp_path)
    writes = []
    engine.after_write = writes.append

    await machine.apply_chunk(entries(*FILL[:2], EVERYTHING))
    machine.stop()
    machine.start()

    assert len(writes) == 1
    machine.stop()


async def test_a_failed_chunk_takes_back_what_was_written_ahead(tmp_path, monkeypatch):
    machine, engine = observed_machine(tmp_path)
    log = entries(*FILL, EVERYTHING)
    await machine.apply_chunk(log[:-1])
    writes = []

    def break_deletes(rows):
        writes.append(rows)
        if len(writes) == 2:
            monkeypatch.setattr("dengine_sm.kv._execution.Execution._delete", None)

    engine.after_write = break_deletes
    with pytest.raises(CorruptionError):
        await machine.apply_chunk(log[-1:])

    assert (machine.len(), rows_ahead(machine)) == (24, [])
    monkeypatch.undo()
    await machine.apply_chunk(log[-1:])
    assert len(machine.events(26)[1]) == 24
    machine.stop()


async def test_a_failed_write_ahead_refuses_chunks_until_a_start(tmp_path):
    machine, engine = observed_machine(tmp_path)
    log = entries(*FILL, EVERYTHING)
    await machine.apply_chunk(log[:-1])

    def fail(rows):
        raise OSError("the disk has failed")

    engine.after_write = fail
    with pytest.raises(StorageError, match="the disk has failed"):
        await machine.apply_chunk(log[-1:])
    del engine.after_write
    with pytest.raises(StorageError, match="an earlier failure"):
        await machine.apply_chunk(log[-1:])

    assert rows_ahead(machine)
    with pytest.raises(RevisionError, match="future"):
        machine.range(Range(KEYS[0], revision=26))
    machine.stop()
    machine.start()
    assert (machine.len(), rows_ahead(machine)) == (24, [])
    machine.stop()


async def held_in_a_write(machine, chunk):
    """Begin to apply a chunk; return its task, and an event that lets its first write return."""
    is_writing = threading.Event()
    release = threading.Event()
    machine.storage_engine.after_write = lambda rows: (is_writing.set(), release.wait(60))

    applying = asyncio.ensure_future(machine.apply_chunk(chunk))
    await asyncio.to_thread(is_writing.wait, 60)
    return applying, release


async def cancel_until_done(task):
    while task.cancel():
        await asyncio.sleep(0)


async def assert_applies_another_chunk(machine, tmp_path):
    """Apply other commands in place of the cancelled one, and compare with a new machine."""
    log = entries(*FILL, Delete(KEYS[0]), Delete(b"k", b"k09"))
    single = machine_on("file", tmp_path / "single")
    await single.apply_chunk(log)

    machine.prepare(chunk := log[24:])
    await machine.apply_chunk(chunk)

    assert machine.events(0) == single.events(0)
    assert await snapshot_of(machine, tmp_path / "a") == await snapshot_of(single, tmp_path / "b")
    assert rows_ahead(machine) == []
    machine.stop()


async def test_a_cancelled_chunk_takes_back_what_was_written_ahead(tmp_path):
    machine, _ = observed_machine(tmp_path)
    log = entries(*FILL, EVERYTHING)
    await machine.apply_chunk(log[:-1])
    applying, release = await held_in_a_write(machine, log[-1:])

    applying.cancel()
    release.set()
    await asyncio.wait([applying])

    assert applying.cancelled()
    assert (machine.len(), rows_ahead(machine)) == (24, [])
    await assert_applies_another_chunk(machine, tmp_path)


async def test_a_chunk_waits_for_the_thread_of_one_that_was_cancelled_twice(tmp_path):
    machine, _ = observed_machine(tmp_path)
    log = entries(*FILL, EVERYTHING)
    await machine.apply_chunk(log[:-1])
    applying, release = await held_in_a_write(machine, log[-1:])

    await cancel_until_done(applying)
    asyncio.get_running_loop().call_soon(release.set)

    await assert_applies_another_chunk(machine, tmp_path)


@asynccontextmanager
async def cancelled_before_its_writes(machine, chunk, monkeypatch):
    """Cancel a chunk twice. Its thread goes on once the machine waits for it, or the block ends."""
    stores = []
    release = threading.Event()
    delete = Execution._delete

    def wait_and_delete(execution, *arguments):
        if isinstance(execution._store, LongChunkStore):
            stores.append(execution._store)
            release.wait(60)
        delete(execution, *arguments)

    def releasing(wait):
        return lambda store: (release.set(), wait(store))

    monkeypatch.setattr(Execution, "_delete", wait_and_delete)
    for name in ("take_back", "abandon"):
        monkeypatch.setattr(LongChunkStore, name, releasing(getattr(LongChunkStore, name)))
    applying = asyncio.ensure_future(machine.apply_chunk(chunk))
    await until_async(lambda: stores)
    await cancel_until_done(applying)

    yield

    release.set()
    await until_async(lambda: not stores[0].is_in_use)


async def test_a_cancelled_chunk_writes_nothing_after_a_restart(tmp_path, monkeypatch):
    machine, _ = observed_machine(tmp_path)
    log = entries(*FILL, *map(Delete, KEYS))  # these open no view, for which a stop would wait
    await machine.apply_chunk(log[:24])

    async with cancelled_before_its_writes(machine, log[24:], monkeypatch):
        machine.stop()
        machine.start()

    assert rows_ahead(machine) == []
    await assert_applies_another_chunk(machine, tmp_path)


async def test_a_cancelled_chunk_leaves_a_later_snapshot_alone(tmp_path, monkeypatch):
    source, _ = observed_machine(tmp_path / "source")
    log = entries(*FILL, EVERYTHING, Put(b"a", b""))
    await source.apply_chunk(log[:-1])
    metadata = await snapshot_of(source, tmp_path / "snapshot")
    await source.apply_chunk(log[-1:])
    machine, _ = observed_machine(tmp_path / "state")

    async with cancelled_before_its_writes(machine, log[:-1], monkeypatch):
        await machine.apply_snapshot_from_file(metadata, tmp_path / "snapshot")
    await machine.apply_chunk(log[-1:])

    assert machine.events(0) == source.events(0)
    machine.stop()
    source.stop()


async def test_large_chunks_delete_as_much_history_as_they_add(tmp_path):
    machine, engine = observed_machine(tmp_path)
    log = entries(Configure(100, 100, 4, 9000), *FILL * 10)
    await machine.apply_chunk(log[:1])

    for first in range(1, len(log), 24):
        await machine.apply_chunk(log[first : first + 24])

    assert sum(key.startswith(HISTORY) for key in engine.places) < 24
    machine.stop()


KILLED = """
import asyncio, os, sys
from pathlib import Path
from dengine_sm import Backend, Entry
from dengine_sm.kv import Delete, _chunk_history, _history, encode_command
from dengine_sm.plugins import find, structure_options

_chunk_history._HELD_BYTES = _history.HISTORY_ROW_BYTES = 200
backend = find(Backend, sys.argv[1])
machine = backend.create(Path(sys.argv[2]), structure_options(backend, {}))
machine.start()
engine = machine.storage_engine
write = engine.write

def write_and_die(rows):
    write(rows)
    engine.flush()
    os.kill(os.getpid(), 9)

engine.write = write_and_die
asyncio.run(machine.apply_chunk([Entry(25, 3, 1000, 0, encode_command(Delete(b"k", b"l")))]))
"""


@pytest.mark.slow
@pytest.mark.parametrize("backend", ON_DISK)
async def test_a_start_after_a_kill_deletes_what_was_written_ahead(tmp_path, backend):
    log = entries(*FILL, Delete(KEYS[0]))
    machine, single = machine_on(backend, tmp_path / "a"), machine_on("file", tmp_path / "b")
    await single.apply_chunk(log)
    await machine.apply_chunk(log[:-1])
    machine.stop()

    words = [sys.executable, "-c", KILLED, backend, machine.directory]
    assert (await asyncio.to_thread(subprocess.run, words)).returncode == -9
    machine.start()
    await machine.apply_chunk(log[-1:])

    assert await snapshot_of(machine, tmp_path / "c") == await snapshot_of(single, tmp_path / "d")
    machine.stop()
