"""Checks the files of the log `embedded`, and removes what a crash left of an append."""

from __future__ import annotations

import logging
import math
import os
import re
from bisect import bisect_right
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

from dengine_sm._base.codec import decode_prefix
from dengine_sm._base.system.platform import sync
from dengine_sm._base.system.shortage import is_shortage, suppress_unless_shortage
from dengine_sm.contract import LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import StorageError
from dengine_sm.files import storage_errors
from dengine_sm.log._embedded.segments import (
    FRAME,
    HEADER,
    Segment,
    data_loss,
    frames_in,
    read_header,
    read_segment,
    read_synced,
    segment_paths,
)

_MAYBE_FRAME = re.compile(rb"(?=\0(?!\0{3}).{3}\0\0[\0-\4])", re.DOTALL)
"""Matches bytes that could be the head of a frame, for finding intact frames after a damaged one. A
head has a payload size below 16 MiB, followed by an entry count of at most about
`MAX_BATCH_COMMANDS`.
"""
_CHECKED_BYTES = 256 << 20
"""When a node starts, it checks this many bytes at the end of the log for damage. It checks the
older files later, in the background.
"""

logger = logging.getLogger("dengine_sm.log")


def recover(directory: Path) -> list[Segment]:
    """Check a log, and cut off what a crash left of an unfinished append.

    Raises:
        DataLossError: an entry that was acknowledged is damaged or missing; nothing was changed.
    """
    segments, unfinished_bytes = check_log(directory, _CHECKED_BYTES)
    if unfinished_bytes:
        newest = segments[-1]
        logger.info("%s: cut off an unfinished append of %d bytes", newest.path, unfinished_bytes)
        with storage_errors(newest.path, "cut"), open(newest.path, "rb+") as file:
            file.truncate(newest.end)
            sync(file.fileno())
    return segments


def check_log(directory: Path, least_bytes: float = math.inf) -> tuple[list[Segment], int]:
    """Check a log's last files, which together have at least `least_bytes`; change nothing.

    By default, every byte of the log is checked.

    Returns:
        The files, and the size of what a crash left of an unfinished append.

    Raises:
        DataLossError: an entry that was acknowledged is damaged or missing.
    """
    paths = segment_paths(directory)
    if not paths:
        raise data_loss(directory, "the commit log is missing")

    segments = [read_header(path) for path in paths]
    first_checked = len(segments)
    buffer = bytearray()
    while first_checked and least_bytes > 0:
        first_checked -= 1
        _read_frames(segments[first_checked], buffer)
        least_bytes -= segments[first_checked].end

    for number, (segment, following) in enumerate(pairwise(segments)):
        if number < first_checked:
            segment.is_checked = False
            segment.end = segment.path.stat().st_size
            segment.next_index = following.first_index
        else:
            _check_end(segment, following.before)

    newest = segments[-1]
    synced_segment, synced_end = read_synced(directory / "SYNCED")
    if (synced_segment, synced_end) > (newest.first_index, newest.end):
        raise data_loss(
            newest.path,
            f"damaged at offset {newest.end}: acknowledged entries from index "
            f"{newest.next_index} on cannot be read",
        )

    return segments, _unfinished_bytes(newest)


def _read_frames(segment: Segment, buffer: bytearray) -> None:
    """Read a file's valid frames, and update `segment` with their extent and the last times."""
    # All files share the buffer, because allocating memory for a file takes longer than reading and
    # checking it.
    with segment.path.open("rb") as file:
        buffer += bytes(max(0, os.fstat(file.fileno()).st_size - len(buffer)))
        data = memoryview(buffer)[: file.readinto(buffer)]

    for offset, count, payload in frames_in(data, segment, HEADER.size):
        segment.note_frame(offset, offset + FRAME.size + len(payload), count)
        if count:
            last_payload = payload

    if segment.next_index > segment.first_index:
        time_ms, elapsed_ms, *_ = decode_prefix(last_payload)
        segment.times = (time_ms, elapsed_ms)


def _check_end(segment: Segment, last: LogId) -> None:
    if segment.last_id != last:
        raise data_loss(
            segment.path,
            f"damaged at offset {segment.end}: entries {segment.next_index} to {last.index} "
            "cannot be read",
        )


def check_skipped(segment: Segment) -> None:
    """Check a file that `recover` has skipped; raise `DataLossError` if it is damaged."""
    reread = read_header(segment.path)
    with storage_errors(segment.path, "read"):
        _read_frames(reread, bytearray())
    _check_end(reread, segment.last_id)


def _unfinished_bytes(segment: Segment) -> int:
    """Return the size of what follows a file's last valid frame, without the trailing zeros."""
    data = segment.path.read_bytes()
    rest = len(data[segment.end :].rstrip(b"\0"))
    # SYNCED may be old after a power failure. A sound frame further on shows that the damaged frame
    # had been synced, and so is no unfinished append.
    for candidate in _MAYBE_FRAME.finditer(data, segment.end + 1, segment.end + rest):
        if next(frames_in(data, segment, candidate.start()), None):
            raise data_loss(segment.path, f"damaged at offset {segment.end}, with entries after it")
    return rest


def read_sound(directory: Path, needed: int = 1) -> Iterator[EntryBlock]:
    """Yield the entries of a log up to the first that is damaged or missing.

    Damage raises no error, so that tools such as `dengine-sm recover` can use what is left.

    Args:
        directory: holds the files of the log.
        needed: the first log index that the caller needs. Files that end before it are not read, so
            damage in them does not matter.
    """
    expected: LogId | None = None
    paths = segment_paths(directory)
    for path in paths[max(0, bisect_right(paths, directory / f"{needed:020}.log") - 1) :]:
        try:
            segment = read_header(path)
            if expected not in (None, segment.before):
                return
            expected = segment.before
            for block in read_segment(segment, segment.first_index):
                yield block
                expected = block.last_id
        except StorageError as exc:
            if is_shortage(exc):
                raise
            return


def elapsed_at(directory: Path, index: int) -> int | None:
    """Return the elapsed time of the entry at `index`; None if it is purged, damaged or lost.

    The time of the entry just before the log's first is known too.
    """
    paths = segment_paths(directory)
    following = bisect_right(paths, directory / f"{index + 1:020}.log")
    if not following:
        return None

    with suppress_unless_shortage(StorageError):
        segment = read_header(paths[following - 1])
        if segment.before.index == index:
            return segment.times[1]
        for block in read_segment(segment, index):
            return block.times[0][1]
    return None


def last_readable(directory: Path) -> tuple[LogId, tuple[int, int]] | None:
    """Return the id and the times of the newest entry that a damaged log shows; None without one.

    Unlike `read_sound`, this looks beyond the damage in older files.
    """
    end = None
    for path in reversed(segment_paths(directory)):
        with suppress_unless_shortage(StorageError):
            segment = read_header(path)
            end = segment.before, segment.times
            for block in read_segment(segment, segment.first_index):
                end = block.last_id, block.times[-1]

        if end is not None:
            break
    return end
