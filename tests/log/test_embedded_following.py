"""A follower of the log `embedded` gets each entry once, in order, and never an earlier time."""

import asyncio
import threading
import time
from contextlib import aclosing
from types import SimpleNamespace

import pytest
from log.embedded_logs import append, opened

from dengine_sm._base.system.clock import ManualClock
from dengine_sm.errors import CorruptionError
from dengine_sm.log._envelopes import envelopes_in
from dengine_sm.log.contract import Batch, Coming, Committed, PurgedError

COMMANDS = [b"one", b"two", b"three", b"four", b"five", b"six"]


@pytest.fixture
async def log(tmp_path):
    async with opened(tmp_path / "log") as log:
        yield log


async def fill_three_files(log):
    await append(log, *COMMANDS[:2])
    await log.begin_file()
    await append(log, *COMMANDS[2:4])
    await log.begin_file()
    await append(log, COMMANDS[4])
    await append(log, COMMANDS[5])


async def entries_up_to(last_index, items):
    """Return the next committed entries of a follower, up to a log index."""
    entries = []
    while not entries or entries[-1].index < last_index:
        item = await anext(items)
        if isinstance(item, Committed):
            assert item.entries
            entries += item.entries
    return entries


async def replayed(log, first_index):
    async with aclosing(log.follow(first_index)) as items:
        return await entries_up_to(log.last_log_id.index, items)


async def waiting_follower(items):
    """Return a task that waits for a follower's next item, or for None at its end."""
    task = asyncio.ensure_future(anext(items, None))
    await asyncio.sleep(0)
    assert not task.done()
    return task


@pytest.mark.parametrize("first_index", range(1, 8))
async def test_a_follower_gets_the_stored_entries_and_then_the_new_ones(log, first_index):
    await fill_three_files(log)

    async with aclosing(log.follow(first_index)) as items:
        following = asyncio.create_task(entries_up_to(7, items))
        await asyncio.sleep(0)
        await append(log, b"new")
        entries = await following

    expected = list(enumerate([*COMMANDS, b"new"], 1))[first_index - 1 :]
    assert [(entry.index, entry.data) for entry in entries] == expected


@pytest.mark.parametrize("block_bytes", [1, 1 << 20])
async def test_entries_that_are_appended_during_a_replay_come_once(log, monkeypatch, block_bytes):
    monkeypatch.setattr("dengine_sm.log._embedded.segments._BLOCK_BYTES", block_bytes)
    await fill_three_files(log)

    async with aclosing(log.follow(1)) as items:
        entries = await entries_up_to(2, items)
        await append(log, b"during")
        await append(log, b"the replay")
        entries += await entries_up_to(8, items)
        await append(log, b"after it")
        entries += await entries_up_to(9, items)

    assert [entry.data for entry in entries] == [*COMMANDS, b"during", b"the replay", b"after it"]


async def test_entries_are_announced_while_a_thread_syncs_them(log, monkeypatch):
    may_end = threading.Event()
    monkeypatch.setattr("dengine_sm.log._embedded.writer.sync_data", lambda _: may_end.wait())
    batch = Batch()
    batch.add_many([b"a", b"b"])

    async with aclosing(log.follow(1)) as items:
        first = await waiting_follower(items)
        appending = asyncio.create_task(log.append(batch))
        try:
            coming = await first
            last_index_during_sync = log.last_log_id.index
        finally:
            may_end.set()
        committed = await anext(items)
        await appending

    assert last_index_during_sync == 0
    assert isinstance(coming, Coming)
    assert isinstance(committed, Committed)
    assert committed.entries is coming.entries
    assert committed.batch is batch


@pytest.mark.parametrize(
    ("size_bytes", "is_thread_busy", "first_item"),
    [(1, False, Committed), (1, True, Coming), (1 << 16, False, Coming)],
)
async def test_the_event_loop_itself_writes_only_a_small_batch_and_never_beside_the_thread(
    log, size_bytes, is_thread_busy, first_item
):
    log.may_block = True

    async with aclosing(log.follow(1)) as items, asyncio.TaskGroup() as tasks:
        first = await waiting_follower(items)
        if is_thread_busy:
            tasks.create_task(log.purge(0))
        tasks.create_task(append(log, b"x" * size_bytes))

        assert isinstance(await first, first_item)


@pytest.mark.parametrize(
    ("sync_s", "cpu_s", "second_item"),
    [(0.0005, 0, Committed), (0.002, 0, Coming), (0.002, 0.002, Committed), (1, 1, Coming)],
)
async def test_the_event_loop_leaves_writing_to_the_thread_after_a_slow_sync(
    log, monkeypatch, sync_s, cpu_s, second_item
):
    now = SimpleNamespace(wall_s=100.0, cpu_s=100.0)

    def sync(_fd):
        now.wall_s += sync_s
        now.cpu_s += cpu_s  # of another thread, which holds the GIL meanwhile

    clocks = SimpleNamespace(
        perf_counter=lambda: now.wall_s, process_time=lambda: now.cpu_s, time_ns=time.time_ns
    )
    monkeypatch.setattr("dengine_sm.log._embedded.writer.time", clocks)
    monkeypatch.setattr("dengine_sm.log._embedded.writer.sync_data", sync)
    monkeypatch.setattr("sys.getswitchinterval", lambda: 0.005)
    log.may_block = True
    await append(log, b"first")

    async with aclosing(log.follow(2)) as items:
        second = await waiting_follower(items)
        await append(log, b"second")

        assert isinstance(await second, second_item)

    assert sum(log.syncs.counts) == 2


async def test_a_close_ends_a_follower_that_waits(log):
    async with aclosing(log.follow(1)) as items:
        waiting = await waiting_follower(items)

        await log.close()

        assert await waiting is None


async def test_a_close_ends_a_replay(log):
    await fill_three_files(log)

    async with aclosing(log.follow(1)) as items:
        await entries_up_to(2, items)
        await log.close()

        assert await anext(items, None) is None


async def test_a_follower_cannot_begin_before_the_oldest_file(log):
    await fill_three_files(log)
    await log.purge(2)

    with pytest.raises(PurgedError, match="begins at index 3, not 2"):
        await replayed(log, 2)

    assert [entry.data for entry in await replayed(log, 3)] == COMMANDS[2:]


@pytest.mark.parametrize(("damaged", "index"), [(b"three", 3), (b"five", 5), (b"six", 6)])
async def test_a_replay_does_not_skip_an_entry_that_was_damaged_since_the_start(
    log, damaged, index
):
    await fill_three_files(log)
    for path in log.directory.glob("*.log"):
        path.write_bytes(path.read_bytes().replace(damaged, damaged.upper()))

    with pytest.raises(CorruptionError, match=f"the entry with index {index} is damaged"):
        await replayed(log, 1)


async def test_envelopes_are_replayed_as_such_and_their_file_gets_version_4(log):
    await append(log, b"plain")
    await log.begin_file()
    batch = Batch()
    batch.add_many([b"plain", b"envelope"])
    batch.envelopes = [1]
    await log.append(batch)

    commands = [entry.data for entry in await replayed(log, 1)]

    assert list(envelopes_in(commands)) == [2]
    headers = [path.read_bytes()[:8] for path in sorted(log.directory.glob("*.log"))]
    assert headers == [b"DSLG\0\0\0\3", b"DSLG\0\0\0\4"]


@pytest.mark.parametrize("is_newest_file_empty", [False, True])
async def test_times_do_not_go_back_at_a_restart_with_an_earlier_clock(
    tmp_path, is_newest_file_empty
):
    clock = ManualClock(wall_ms=50_000)
    async with opened(tmp_path / "log", clock) as log:
        clock.advance(7)
        await append(log, b"before")
        if is_newest_file_empty:
            await log.begin_file()

    async with opened(tmp_path / "log", ManualClock(wall_ms=40_000)) as log:
        await append(log, b"after")
        entries = await replayed(log, 1)

    assert [(entry.time_ms, entry.elapsed_ms) for entry in entries] == [(57_000, 7000)] * 2
