"""The log in files: order, recovery, and no silent loss (NODE-6)."""

from __future__ import annotations

import asyncio
import errno
import os
import random
import shutil
import time
from collections.abc import Iterator
from contextlib import aclosing, suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support import disk as crash
from support.damage import SEED, damages, lay_out, read_tree, sampled
from support.disk import Choice, Disk, newest, oldest, torn
from support.effort import EFFORT

from dengine_sm._base.system.clock import LogClock, ManualClock
from dengine_sm.contract import ApplyResult, Entry, Outcome
from dengine_sm.entries import EntryBlock, Results
from dengine_sm.errors import DataLossError, ProposalOutcomeUnknown, StorageError
from dengine_sm.log._embedded import FileLog, FileLogOptions, read_segment, recover
from dengine_sm.log.contract import Batch, Committed

SMALL = FileLogOptions(segment_bytes=4096)


@pytest.fixture(autouse=True, scope="module")
def small_pieces() -> Iterator[None]:
    """Write a fourth of the commands in pieces."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("dengine_sm.log._embedded.writer._PIECE_BYTES", 150)
        yield


async def append(log: FileLog, *commands: bytes) -> None:
    batch = Batch()
    batch.add_many(commands)
    await log.append(batch)
    assert batch.error is None


async def opened(directory: Path) -> FileLog:
    log = FileLog(directory, SMALL)
    await log.open(LogClock(ManualClock()), is_new=not directory.exists())
    return log


def commands_of(number: int) -> list[bytes]:
    return [b"%d/%d " % (number, at) * (1 + number % 60) for at in range(1 + number % 4)]


async def append_with_small(log: FileLog, *commands: bytes, count: int = 1) -> None:
    """Append commands, and small ones that come between the pieces of the first."""
    writing = asyncio.create_task(append(log, *commands))
    await asyncio.sleep(0)
    await append(log, *[b"small"] * count)
    await writing


def read_log(directory: Path) -> dict[int, bytes]:
    """Recover a log, and return its commands by index."""
    found = {}
    for segment in recover(directory):
        for block in read_segment(segment, segment.first_index):
            found.update(enumerate(block.payloads, block.first_index))
    return found


@pytest.mark.slow
@pytest.mark.parametrize("is_stale", [False, True])
async def test_damage_anywhere_is_refused_or_harmless(tmp_path: Path, is_stale: bool) -> None:
    log = await opened(tmp_path / "first")
    written: list[bytes] = []
    for number in range(40):
        if number == 30:
            synced = (tmp_path / "first" / "SYNCED").read_bytes()
        await append(log, *commands_of(number))
        written += commands_of(number)
    await log.close()
    tree = read_tree(tmp_path / "first")
    assert len(tree) > 3
    oldest = min(tree)
    durable = len(written)
    if is_stale:
        # As a power failure may leave it: then a damaged last append looks like an unfinished one,
        # and a cut file like a shorter one.
        tree["SYNCED"] = synced
        durable -= len(commands_of(39))

    for what, damaged in damages(tree, 600):
        if is_stale and "flipped" not in what:
            continue
        lay_out(tmp_path / "log", damaged)
        try:
            found = read_log(tmp_path / "log")
        except DataLossError as exc:
            assert "dengine-sm recover" in str(exc), what
            continue
        # Without its oldest file it is a log that begins later, which a node notices.
        first = 1 if oldest in damaged else min(found)
        assert len(found) + first - 1 >= durable, what
        assert found == dict(enumerate(written[first - 1 : first - 1 + len(found)], first)), what


async def test_small_commands_come_between_the_pieces_of_a_large_one(tmp_path: Path) -> None:
    large = [b"%d" % number * 3000 for number in range(4)]
    log = await opened(tmp_path / "log")
    for command in large:
        await append_with_small(log, command, count=40)  # together longer than a piece
    await log.close()

    expected = [one for command in large for one in (*[b"small"] * 40, command)]
    assert read_log(tmp_path / "log") == dict(enumerate(expected, 1))
    assert len(list((tmp_path / "log").glob("*.log"))) == 2


async def use_log(disk: Disk, directory: Path) -> list[bytes]:
    """Append over several files, purge, and open again; return the commands in order."""
    written: list[bytes] = []
    for life in range(3):
        log = await opened(directory)
        assert log.last_log_id.index == len(written)
        for number in range(18 * life, 18 * life + 18):
            commands = commands_of(number)
            if len(commands[0]) > 150:
                await append_with_small(log, *commands)
                commands.insert(0, b"small")
            else:
                await append(log, *commands)
            written += commands
            disk.promise(len(written))
        await log.purge(len(written) // 2)
        await log.close()
    return written


@pytest.mark.slow
@pytest.mark.parametrize(
    "choose", [oldest, *(torn(random.Random(1 + seed)) for seed in range(EFFORT))]
)
async def test_power_failure_loses_no_acknowledged_entry(tmp_path: Path, choose: Choice) -> None:
    disk = Disk(tmp_path)
    with disk:
        written = await use_log(disk, tmp_path / "log")

    for step, files in enumerate(disk.steps):
        crash.lay_out(files, tmp_path, choose)
        acknowledged = max(disk.promised(step), default=0)
        if not (tmp_path / "log").exists():
            assert not acknowledged
            continue
        found = read_log(tmp_path / "log")
        first = min(found, default=1)
        assert acknowledged <= first + len(found) - 1 <= acknowledged + 5, step
        assert found == dict(enumerate(written[first - 1 : first - 1 + len(found)], first)), step


@pytest.mark.slow
async def test_what_a_killed_log_recovers_survives_a_power_failure(tmp_path: Path) -> None:
    disk = Disk(tmp_path)
    with disk:
        await use_log(disk, tmp_path / "log")

    for step, files in sampled([*enumerate(disk.steps)], 80):
        killed = Disk(tmp_path, crash.lay_out(files, tmp_path, newest))
        with killed:
            log = await opened(tmp_path / "log")
            recovered = log.last_log_id.index
            if step % 2:
                await append(log, b"new")
            found = read_log(tmp_path / "log")
            left = killed.note_step()
            await log.close()
        assert len(found) == recovered + step % 2 - min(found, default=1) + 1
        crash.lay_out(left, tmp_path, oldest)
        assert found == read_log(tmp_path / "log"), step


@pytest.mark.parametrize("error", [errno.EIO, errno.ENOSPC])
@pytest.mark.slow
async def test_a_failing_disk_never_takes_back_an_answer(tmp_path: Path, error: int) -> None:
    rng = random.Random(SEED + error)
    for first in count():
        if rng.randrange(4) >= EFFORT:  # a usual run lets a fourth of the changes fail
            continue
        shutil.rmtree(tmp_path / "log", ignore_errors=True)
        disk = Disk(tmp_path)
        disk.refuse(error, first)
        with disk:
            log, sure, unsure = None, [], []
            for number in range(12):
                command = b"%d" % number * 400
                batch = Batch()
                answer = batch.add_many([command])
                with suppress(StorageError):
                    log = log or await opened(tmp_path / "log")
                    await log.append(batch)
                    if batch.error is None:
                        sure.append(command)
                    elif isinstance(answer.exception(), ProposalOutcomeUnknown):
                        unsure.append(command)
            if log is not None:
                await log.close()
            if len(disk.steps) < first:
                return
            disk.refuse(0, 0)
            log = await opened(tmp_path / "log")
            found = read_log(tmp_path / "log")
            assert [one for one in found.values() if one not in unsure] == sure, first
            left = disk.note_step()
            await log.close()
        crash.lay_out(left, tmp_path, oldest)
        assert found == read_log(tmp_path / "log"), first


async def test_a_file_that_was_begun_in_vain_loses_no_later_entry(tmp_path, monkeypatch):
    async def append(command):
        (batch := Batch()).add_many([command])
        await log.append(batch)

    def refuse(_path):
        raise OSError(errno.EMFILE, "too many files")

    log = await opened(tmp_path / "log")
    await append(b"before")
    with monkeypatch.context() as patch:
        patch.setattr("dengine_sm.log._embedded.segments.sync_path", refuse)
        with pytest.raises(StorageError):
            await log.begin_file()
    await append(b"after")
    await log.close()

    await (await opened(tmp_path / "log")).close()
    assert [*read_log(tmp_path / "log").values()] == [b"before", b"after"]


@pytest.mark.slow
@given(st.integers(0, 6), st.sets(st.integers(0, 5)), st.slices(6), st.slices(6))
def test_blocks_and_results_are_sequences(
    size: int, marked: set[int], first: slice, second: slice
) -> None:
    entries = [Entry(at, 2, at, at * 3, b"%d" % at) for at in range(5, 5 + size)]
    times = [(entry.time_ms, entry.elapsed_ms) for entry in entries]
    outcomes = [Outcome.REJECTED if at in marked else Outcome.APPLIED for at in range(size)]
    results = [
        ApplyResult(5 + at, one, b"v" if at % 2 else None) for at, one in enumerate(outcomes)
    ]
    values = dict.fromkeys(range(1, size, 2), b"v")

    for expected, observed in (
        (entries, EntryBlock(5, 2, times, [entry.data for entry in entries])),
        (results, Results(5, size, marked, values)),
    ):
        assert expected == list(observed) == [observed[at] for at in range(size)]
        assert expected[first] == observed[first]
        assert expected[first][second] == observed[first][second]
        assert len(expected[first]) == len(observed[first])


async def test_a_sync_is_counted_before_its_entries_are_committed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    hand_over = loop.call_soon_threadsafe

    def hand_over_and_stall(*call: Any) -> None:
        hand_over(*call)
        time.sleep(0.05)  # a busy system may take the thread's core here

    log = FileLog(tmp_path / "log")
    with monkeypatch.context() as patch:
        patch.setattr(loop, "call_soon_threadsafe", hand_over_and_stall)
        await log.open(LogClock(ManualClock()), is_new=True)
        appending = asyncio.create_task(append(log, b"a"))
        async with aclosing(log.follow(1)) as entries:
            while not isinstance(await anext(entries), Committed):
                pass
        syncs = sum(log.syncs.counts)
        await appending
    await log.close()

    assert syncs == 1


async def test_old_files_of_a_long_log_are_checked_later(tmp_path, monkeypatch, caplog) -> None:
    async def replayed(first_index):
        found = []
        async with aclosing(log.follow(first_index)) as items:
            async for item in items:
                found += item.entries.payloads
                if item.entries.last_id == log.last_log_id:
                    break
        return found

    monkeypatch.setattr("dengine_sm.log._embedded.recovery._CHECKED_BYTES", 5000)
    monkeypatch.setattr("dengine_sm.log._embedded.segments._BLOCK_BYTES", 500)
    commands = [b"%100d" % number for number in range(200)]
    log = await opened(tmp_path / "log")
    for command in commands:
        await append(log, command)
    await log.close()
    log = await opened(tmp_path / "log")
    assert await replayed(7) == commands[6:]
    await log.close()
    oldest_file = min((tmp_path / "log").glob("*.log"))
    oldest_file.write_bytes(oldest_file.read_bytes().replace(b" 10", b" 11", 1))

    log = await opened(tmp_path / "log")
    await log._scrubbing

    assert f"{oldest_file}: damaged at offset" in caplog.text
    assert await replayed(100) == commands[99:]
    with pytest.raises(DataLossError, match="entries 11 to"):
        await replayed(1)
    await log.close()


@pytest.mark.parametrize("settled_ns", [0, 2 * 10**9])
@pytest.mark.parametrize("fate", ["deleted", "replaced", "moved away", "in a copy"])
async def test_no_append_is_acknowledged_into_a_file_that_lost_its_path(
    tmp_path, monkeypatch, settled_ns, fate
):
    monkeypatch.setattr("dengine_sm.log._embedded.writer._SETTLED_NS", settled_ns)
    monkeypatch.setattr("dengine_sm.log._embedded.writer.require_room", id)
    log = await opened(directory := tmp_path / "log")
    await append(log, b"first")
    (file,) = directory.glob("*.log")
    while not settled_ns and tmp_path.stat().st_ctime_ns <= directory.stat().st_ctime_ns:
        tmp_path.touch()  # until the file system's clock has moved on

    if fate == "deleted":
        file.unlink()
    elif fate == "replaced":
        Path(shutil.copy(file, tmp_path)).replace(file)
    else:
        directory.rename(tmp_path / "old")
    if fate == "in a copy":
        shutil.copytree(tmp_path / "old", directory)
    (batch := Batch()).add_many([b"second"]).add_done_callback(asyncio.Future.exception)
    await log.append(batch)
    await log.close()

    assert isinstance(batch.error, ProposalOutcomeUnknown)
    assert "was deleted, moved or replaced" in str(batch.error)


async def test_the_file_is_looked_at_until_its_directory_has_settled(tmp_path, monkeypatch):
    log = await opened(tmp_path / "log")
    looked_at, stat = [], os.stat
    monkeypatch.setattr("os.stat", lambda path: looked_at.append(Path(path).suffix) or stat(path))

    for settled_ns in 10**18, 10**18, 0, 0, 0:
        monkeypatch.setattr("dengine_sm.log._embedded.writer._SETTLED_NS", settled_ns)
        log.require_in_place()
    monkeypatch.undo()
    await log.close()

    assert looked_at.count(".log") == 3
