"""When the log `embedded` begins, deletes and closes its files, and what goes into them."""

import asyncio
import threading

import pytest
from log.embedded_logs import (
    SEGMENT_BYTES,
    append,
    file_starts,
    open_files_in,
    opened,
    stored,
    try_append,
)

from dengine_sm._base.system.clock import LogClock, ManualClock
from dengine_sm.errors import DataLossError, NotRunningError
from dengine_sm.log._embedded import FileLog, check_log
from dengine_sm.log._embedded.segments import HEADER, frames_in
from dengine_sm.log.store import RecordTooLargeError

PIECE_BYTES = 300


@pytest.fixture
def directory(tmp_path):
    return tmp_path / "log"


@pytest.fixture
async def log(directory):
    async with opened(directory) as log:
        yield log


@pytest.fixture
def small_pieces(monkeypatch):
    monkeypatch.setattr("dengine_sm.log._embedded.writer._PIECE_BYTES", PIECE_BYTES)


def segments_in(directory):
    segments, _ = check_log(directory)
    return segments


def log_threads():
    return {thread for thread in threading.enumerate() if thread.name == "dengine-sm-log"}


@pytest.mark.parametrize(("missing_bytes", "starts"), [(1, [1]), (0, [1, 3])])
async def test_a_new_file_is_begun_once_the_old_one_has_its_size(log, missing_bytes, starts):
    await append(log, b"x" * 1000)
    end = segments_in(log.directory)[0].end
    overhead_bytes = end - HEADER.size - 1000
    await append(log, b"x" * (SEGMENT_BYTES - end - overhead_bytes - missing_bytes))

    await append(log, b"next")

    assert file_starts(log.directory) == starts


async def test_begin_file_does_nothing_without_entries_in_the_newest_file(log):
    await log.begin_file()
    await append(log, b"a")
    await log.begin_file()
    await log.begin_file()
    await append(log, b"b")
    await append(log, b"c")
    await log.purge(3)

    assert file_starts(log.directory) == [2]
    assert stored(log.directory) == [b"b", b"c"]


@pytest.mark.parametrize(
    ("up_to", "starts"), [(1, [1, 3, 5]), (2, [3, 5]), (3, [3, 5]), (4, [5]), (99, [5])]
)
async def test_a_purge_deletes_the_files_without_later_entries_except_the_newest(
    log, up_to, starts
):
    for _ in range(3):
        await log.begin_file()
        await append(log, b"a", b"b")

    await log.purge(up_to)

    assert file_starts(log.directory) == starts
    assert log.first_index == starts[0]


@pytest.mark.usefixtures("small_pieces")
@pytest.mark.parametrize(
    ("sizes", "entry_counts"),
    [
        ([PIECE_BYTES], [1]),
        ([PIECE_BYTES, PIECE_BYTES], [2]),
        ([PIECE_BYTES + 1], [0, 0, 1]),
        ([0, PIECE_BYTES, 3 * PIECE_BYTES, 1], [0, 0, 0, 4]),
    ],
)
async def test_only_a_command_that_exceeds_a_piece_is_written_in_pieces(log, sizes, entry_counts):
    commands = [(b"1234567" * size)[:size] for size in sizes]

    await append(log, *commands)

    [segment] = segments_in(log.directory)
    frames = frames_in(segment.path.read_bytes(), segment, HEADER.size)
    assert [count for _, count, _ in frames] == entry_counts
    assert stored(log.directory) == commands


@pytest.mark.usefixtures("small_pieces")
async def test_no_file_is_begun_between_the_pieces_of_a_command(log):
    large = b"x" * 2 * SEGMENT_BYTES
    await append(log, b"before")

    await asyncio.gather(append(log, large), log.begin_file())
    assert file_starts(log.directory) == [1]

    await append(log, b"after")
    assert file_starts(log.directory) == [1, 3]
    assert stored(log.directory) == [b"before", large, b"after"]


@pytest.mark.usefixtures("small_pieces")
async def test_a_batch_of_small_commands_does_not_end_the_pieces_of_another_batch(log):
    large = b"x" * 2 * SEGMENT_BYTES
    small = [b"y" * PIECE_BYTES] * 20

    async def append_small_and_begin_file():
        await append(log, *small)
        await log.begin_file()

    await asyncio.gather(append(log, large), append_small_and_begin_file())

    assert file_starts(log.directory) == [1]
    assert stored(log.directory) == [*small, large]


async def test_a_batch_above_the_limit_is_refused_for_good(log):
    log.max_append_bytes = 4

    await append(log, b"12", b"34")
    refusal = await try_append(log, b"12", b"345")

    assert type(refusal) is RecordTooLargeError
    assert refusal.is_lasting
    assert stored(log.directory) == [b"12", b"34"]


async def test_the_bytes_since_an_index_leave_out_earlier_files(log):
    size_bytes = 70_000
    for _ in range(3):
        await append(log, b"x" * size_bytes)

    counts = [log.bytes_since(index) / size_bytes for index in range(4)]

    assert counts == pytest.approx([3, 2, 1, 0], abs=0.01)


async def test_the_bytes_since_an_index_leave_out_earlier_entries_of_its_file(directory):
    size_bytes = 70_000
    log = FileLog(directory)
    await log.open(LogClock(ManualClock()), is_new=True)
    for _ in range(3):
        await append(log, b"x" * size_bytes)

    counts = [log.bytes_since(index) / size_bytes for index in range(4)]
    await log.close()

    assert counts == pytest.approx([3, 2, 1, 0], abs=0.01)


async def test_the_synced_index_is_that_of_the_newest_entry(log):
    assert FileLog(log.directory).synced_index == 0
    assert log.synced_index == 0

    await append(log, b"a", b"b")

    assert log.synced_index == 2


async def test_a_closed_log_changes_nothing(log):
    await append(log, b"a")
    await log.begin_file()
    await append(log, b"b")
    await log.close()

    refusal = await try_append(log, b"c")
    await log.begin_file()
    await log.purge(2)

    assert isinstance(refusal, NotRunningError)
    assert file_starts(log.directory) == [1, 2]
    assert stored(log.directory) == [b"a", b"b"]


async def test_a_close_leaves_no_open_file_and_no_thread(directory):
    earlier_threads = log_threads()

    async with opened(directory) as log:
        await append(log, b"a")
        await log.begin_file()

    assert open_files_in(directory) == []
    assert log_threads() <= earlier_threads


async def test_a_close_ends_the_check_of_old_files(directory, monkeypatch):
    monkeypatch.setattr("dengine_sm.log._embedded.recovery._CHECKED_BYTES", 1)
    async with opened(directory) as log:
        await append(log, b"old")
        await log.begin_file()

    async def check_for_ever(*_):
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)

    monkeypatch.setattr("dengine_sm.log._embedded.writer.in_thread", check_for_ever)
    tasks = asyncio.all_tasks()
    async with opened(directory):
        await asyncio.sleep(0)
        assert asyncio.all_tasks() > tasks

    assert asyncio.all_tasks() == tasks


async def test_a_log_that_fails_to_open_is_closed(directory):
    directory.mkdir()
    log = FileLog(directory)

    with pytest.raises(DataLossError, match="the commit log is missing"):
        await log.open(LogClock(ManualClock()), is_new=False)

    assert isinstance(await try_append(log, b"a"), NotRunningError)
