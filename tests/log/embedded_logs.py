"""Opens the log `embedded` without a node, appends to it, and reads its files."""

import asyncio
import os
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from dengine_sm._base.system.clock import LogClock, ManualClock
from dengine_sm.log._embedded import FileLog, FileLogOptions, check_log, read_segment
from dengine_sm.log.contract import Batch

SEGMENT_BYTES = 4096


@asynccontextmanager
async def opened(directory, clock=None):
    log = FileLog(directory, FileLogOptions(SEGMENT_BYTES))
    await log.open(LogClock(clock or ManualClock()), is_new=not directory.exists())
    try:
        yield log
    finally:
        await log.close()


async def try_append(log, *commands):
    """Append commands as one batch, and return the error that their callers get, if any."""
    batch = Batch()
    batch.add_many(commands).add_done_callback(asyncio.Future.exception)
    await log.append(batch)
    return batch.error


async def append(log, *commands):
    assert await try_append(log, *commands) is None


def stored(directory):
    """Return the commands in the files of a log, in order."""
    commands = []
    segments, _ = check_log(directory)
    for segment in segments:
        for block in read_segment(segment, segment.first_index):
            commands += block.payloads
    return commands


def file_starts(directory):
    """Return the log index at which each file begins."""
    return sorted(int(path.stem) for path in directory.glob("*.log"))


def open_files_in(directory):
    """Return the files below a directory that this process has open."""
    paths = []
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):
            paths.append(Path(os.readlink(f"/proc/self/fd/{descriptor}")))
    return [path for path in paths if path.is_relative_to(directory)]
