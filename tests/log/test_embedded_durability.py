"""What the log `embedded` leaves after a kill, a power failure, or a disk that refuses."""

import asyncio
import errno
import shutil
from contextlib import aclosing
from types import SimpleNamespace

import pytest
from log.embedded_logs import SEGMENT_BYTES, append, file_starts, opened, stored, try_append
from support.disk import Disk, lay_out, newest, oldest

from dengine_sm.errors import CommitLogError, DataLossError, ProposalOutcomeUnknown, StorageError
from dengine_sm.log.contract import Coming


@pytest.fixture
def directory(tmp_path):
    return tmp_path / "log"


def refuse_next_sync(disk):
    """Let the sync of the next small append fail; the append's first change is its write."""
    disk.refuse(errno.EIO, len(disk.steps) + 1)


async def assert_that_opening_secures(files, directory):
    """Open what a kill has left, and check that a power failure then takes nothing away."""
    root = directory.parent
    with Disk(root, lay_out(files, root, newest)) as disk:
        async with opened(directory):
            recovered = stored(directory)
            starts = file_starts(directory)
            left = disk.note_step()

    lay_out(left, root, oldest)
    assert stored(directory) == recovered
    assert file_starts(directory) == starts


async def test_an_acknowledged_append_outlasts_a_power_failure(tmp_path, directory):
    with Disk(tmp_path) as disk:
        async with opened(directory) as log:
            await append(log, b"a", b"b")
            left = disk.note_step()

    lay_out(left, tmp_path, oldest)

    assert stored(directory) == [b"a", b"b"]


async def test_a_log_that_was_killed_as_it_got_its_name_is_durable_once_opened(tmp_path, directory):
    with Disk(tmp_path) as disk:
        async with opened(directory):
            pass

    just_renamed = next(files for files in disk.steps if "log" in files[0][-1])

    await assert_that_opening_secures(just_renamed, directory)


@pytest.mark.parametrize("begins_file", [False, True])
async def test_what_a_killed_append_has_left_is_durable_once_opened(
    tmp_path, directory, begins_file
):
    async with opened(directory) as log:
        await append(log, b"x" * (SEGMENT_BYTES if begins_file else 1))
        with Disk(tmp_path) as disk:
            await append(log, b"last")

    for files in disk.steps:
        await assert_that_opening_secures(files, directory)


@pytest.mark.parametrize("is_first_in_file", [False, True])
async def test_an_entry_whose_sync_has_failed_is_durable_if_a_restart_finds_it(
    tmp_path, directory, monkeypatch, is_first_in_file
):
    monkeypatch.setattr("dengine_sm.log._embedded.writer._RESERVE_BYTES", 0)
    with Disk(tmp_path) as disk:
        async with opened(directory) as log:
            await append(log, b"a" * 2000)
            if is_first_in_file:
                await log.begin_file()
            refuse_next_sync(disk)
            assert isinstance(await try_append(log, b"b" * 2500), ProposalOutcomeUnknown)

        async with opened(directory) as log:
            assert log.last_log_id.index == 2
            left = disk.note_step()

    lay_out(left, tmp_path, oldest)
    assert stored(directory) == [b"a" * 2000, b"b" * 2500]


async def test_after_a_failed_sync_the_log_commits_nothing_more(tmp_path, directory):
    async with opened(directory) as log:
        await append(log, b"sure")
        with Disk(tmp_path) as disk:
            refuse_next_sync(disk)
            in_doubt = await try_append(log, b"in doubt")

        refusal = await try_append(log, b"refused")
        await log.begin_file()

        assert log.last_log_id.index == 1

    assert isinstance(in_doubt, ProposalOutcomeUnknown)
    assert type(refusal) is CommitLogError
    assert "refuses writes until a restart" in str(refusal)
    assert stored(directory) == [b"sure", b"in doubt"]
    assert file_starts(directory) == [1]


async def test_a_failed_sync_ends_a_follower_that_waits(tmp_path, directory):
    async def follow():
        async with aclosing(log.follow(2)) as items:
            async for item in items:
                assert isinstance(item, Coming)

    async with opened(directory) as log:
        await append(log, b"sure")
        following = asyncio.create_task(follow())
        with Disk(tmp_path) as disk:
            refuse_next_sync(disk)
            await try_append(log, b"in doubt")

        with pytest.raises(StorageError, match="cannot sync"):
            await following


async def test_a_failed_write_commits_nothing_and_the_log_goes_on(tmp_path, directory):
    async with opened(directory) as log:
        await append(log, b"before")
        with Disk(tmp_path) as disk:
            disk.refuse(errno.EIO, 0)
            refusal = await try_append(log, b"refused")
        await append(log, b"after")

    assert type(refusal) is CommitLogError
    assert stored(directory) == [b"before", b"after"]


async def test_a_nearly_full_disk_refuses_an_append(directory, monkeypatch):
    async with opened(directory) as log:
        monkeypatch.setattr("dengine_sm.files.has_room", lambda _: False)
        refusal = await try_append(log, b"refused")

    assert type(refusal) is CommitLogError
    assert "No space left" in str(refusal)
    assert stored(directory) == []


@pytest.mark.parametrize("end", ["a kill", "a close and a power failure"])
async def test_damage_to_the_last_entry_is_not_taken_for_an_unfinished_append(
    tmp_path, directory, end
):
    with Disk(tmp_path) as disk:
        async with opened(directory) as log:
            await append(log, b"acknowledged")
            at_kill = disk.note_step()

    if end == "a kill":
        lay_out(at_kill, tmp_path, newest)
    else:
        lay_out(disk.steps[-1], tmp_path, oldest)
    [file] = directory.glob("*.log")
    file.write_bytes(file.read_bytes().replace(b"acknowledged", b"Acknowledged"))

    with pytest.raises(DataLossError, match="acknowledged entries from index 1"):
        stored(directory)


async def test_a_log_whose_last_sync_was_not_recorded_takes_appends(directory):
    async with opened(directory) as log:
        outdated = (directory / "SYNCED").read_bytes()
        await append(log, b"a")
    (directory / "SYNCED").write_bytes(outdated)

    async with opened(directory) as log:
        await append(log, b"b")

    assert stored(directory) == [b"a", b"b"]


async def test_a_purged_file_does_not_return_after_a_power_failure(tmp_path, directory):
    async with opened(directory) as log:
        await append(log, b"purged")
        await log.begin_file()
        with Disk(tmp_path) as disk:
            await log.purge(1)

    lay_out(disk.steps[-1], tmp_path, oldest)

    assert file_starts(directory) == [2]


async def test_nothing_is_written_into_a_log_that_was_overwritten_in_place(directory):
    async with opened(directory) as log:
        await append(log, b"in the copy")
        copy = {path: path.read_bytes() for path in directory.iterdir()}
        await append(log, b"after the copy")
        for path, content in copy.items():
            path.write_bytes(content)

        error = await try_append(log, b"refused")

    assert "was deleted, moved or replaced" in str(error)
    assert {path: path.read_bytes() for path in directory.iterdir()} == copy


@pytest.mark.parametrize("cause", ["an append", "begin_file"])
async def test_no_file_is_begun_in_a_copy_that_has_replaced_the_log(tmp_path, directory, cause):
    async with opened(directory) as log:
        await append(log, b"x" * SEGMENT_BYTES)
        directory.rename(tmp_path / "old")
        shutil.copytree(tmp_path / "old", directory)

        if cause == "an append":
            assert type(await try_append(log, b"refused")) is CommitLogError
        else:
            with pytest.raises(StorageError, match="was deleted, moved or replaced"):
                await log.begin_file()

    assert file_starts(directory) == [1]


async def test_a_forked_child_blocks_before_it_writes_to_the_log(directory, monkeypatch):
    def sleep(_seconds):
        raise InterruptedError

    async with opened(directory) as log:
        log.may_block = True
        with monkeypatch.context() as patch:
            patch.setattr(
                "dengine_sm._base.concurrency.greenlets.os", SimpleNamespace(getpid=lambda: -1)
            )
            patch.setattr(
                "dengine_sm._base.concurrency.greenlets.time", SimpleNamespace(sleep=sleep)
            )
            with pytest.raises(InterruptedError):
                await try_append(log, b"of the child")

    assert stored(directory) == []
