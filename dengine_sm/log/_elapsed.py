"""Finds the elapsed time at which a new log goes on after a data directory's snapshot or state.

The log `embedded` has the time of each entry. But that log may be damaged, and a node of a shared
log has no entries in its directory. So a custom machine's node also notes its clock at each start
and stop, in the file `.elapsed`. The built-in machines have the time in their state.

The file is CBOR with a CRC-32:

    [1, term, index, time_ms, elapsed_ms]
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import NamedTuple

from dengine_sm._base.codec import decode, encode
from dengine_sm._base.system.shortage import suppress_unless_shortage
from dengine_sm.contract import LogId
from dengine_sm.errors import StorageError
from dengine_sm.files import read_file, write_file
from dengine_sm.log._embedded import elapsed_at, last_readable

ELAPSED = ".elapsed"
_VERSION = 1


class Reading(NamedTuple):
    """The times that a log had reached when `last` was its last entry."""

    last: LogId
    time_ms: int
    elapsed_ms: int


def write_reading(data_dir: Path, reading: Reading) -> None:
    """Replace a directory's note of the elapsed time, durably."""
    last, time_ms, elapsed_ms = reading
    write_file(data_dir / ELAPSED, encode([_VERSION, last.term, last.index, time_ms, elapsed_ms]))


def elapsed_in_log(data_dir: Path, index: int) -> int | None:
    """Return the elapsed time of an entry; None unless the directory's own log has it."""
    return elapsed_at(data_dir / "log", index)


def elapsed_after(data_dir: Path, last: LogId) -> int:
    """Return an elapsed time that is not before that of the entry `last`; 0 if nothing tells.

    It is the entry's own time if the directory's log still has it, and otherwise the latest known
    time. If that is from before the entry, the node is assumed to have run ever since.
    """
    elapsed_ms = elapsed_in_log(data_dir, last.index)
    if elapsed_ms is not None:
        return elapsed_ms

    readings = filter(None, [_noted(data_dir), _end_of_log(data_dir)])
    latest = max(readings, default=None)
    if latest is None:
        return 0

    # The wall-clock time is unknown in a restored log that has no entry yet.
    if latest.last >= last or not latest.time_ms:
        return latest.elapsed_ms

    since_ms = time.time_ns() // 1_000_000 - latest.time_ms
    return latest.elapsed_ms + max(0, since_ms)


def _noted(data_dir: Path) -> Reading | None:
    with suppress_unless_shortage(StorageError, ValueError):
        match decode(read_file(data_dir / ELAPSED)):
            case [1, int(term), int(index), int(time_ms), int(elapsed_ms)]:
                return Reading(LogId(term, index), time_ms, elapsed_ms)
    return None


def _end_of_log(data_dir: Path) -> Reading | None:
    end = last_readable(data_dir / "log")
    if end is None:
        return None

    last, times = end
    return Reading(last, *times)
