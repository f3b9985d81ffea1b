"""The commit log `embedded`: local files, synced before anything is acknowledged.

    <first index>.log = header, frame*, zeros
    header = "DSLG", version, salt, term, first index, [term, time, elapsed] before it, crc
    frame  = payload size, entries, crc, payload: CBOR [time, elapsed, [command, ...]]
           | payload size, 0, crc, a piece of a large command
    SYNCED = first index of the newest file, end of its newest synced frame, crc

A frame is written and synced before the next one, so a crash leaves at most one frame unfinished,
after the end in SYNCED. Everything before that end was synced: if it is not there, it is lost, and
the log refuses to open. Files are filled with zeros ahead of the frames, because a sync
is faster when the file does not grow.

A large command is written in pieces first. Frames of small commands may come between them, which
then wait for one piece at most. The frame with its entry follows in the same file, and has the
offsets of the pieces in place of the command. Pieces without an entry, as a crash may leave them,
mean nothing.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import re
import secrets
import struct
import time
from bisect import bisect_right
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import groupby, pairwise
from operator import call, itemgetter
from pathlib import Path

import attrs
from zlib_ng.zlib_ng import crc32

from dengine_sm._base.clock import LogClock
from dengine_sm._base.codec import decode_prefix, encode
from dengine_sm._base.histogram import Durations
from dengine_sm._base.platform import sync, sync_data
from dengine_sm._base.threads import Worker, in_thread
from dengine_sm.contract import LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import (
    CommitLogError,
    CorruptionError,
    DataLossError,
    NotRunningError,
    ProposalOutcomeUnknown,
    StorageError,
    StorageFormatError,
)
from dengine_sm.files import make_directory, require_room, storage_errors, sync_path, write_at
from dengine_sm.log.contract import MAX_BATCH_COMMANDS, Batch, Coming, Committed, PurgedError

_VERSION = 3
_HEADER = struct.Struct(">4sIIQQQQQI")
_FRAME = struct.Struct(">III")
_SYNCED = struct.Struct(">QQI")
_MAYBE_FRAME = re.compile(rb"(?=\0(?!\0{3}).{3}\0\0[\0-\4])", re.DOTALL)
"""Where a frame may begin: with a size of less than 16 MiB, and `MAX_BATCH_COMMANDS` at most."""
_RESERVE_BYTES = 1 << 20
_ZEROS = bytes(1 << 16)
"""Linux caches a file in pieces as large as its writes, and each sync looks at a whole piece."""
_LOOK_S = 0.002
"""Least time between two looks at the disk's room; one takes 4 % of an append to a fast disk."""
_PLACE_EVERY_BYTES = 1 << 16
_READ_BLOCKS = 16
_BLOCK_BYTES = 1 << 20
_CHECKED_BYTES = 256 << 20
"""So much of the log's end is checked before a start, and the rest in the background."""
_PIECE_BYTES = 1 << 19
_BRIEF_BYTES, _BRIEF_S = 1 << 16, 0.001
"""A frame and a sync for which an event loop may wait."""

logger = logging.getLogger("dengine_sm.log")


@attrs.frozen
class FileLogOptions:
    """`[log.options]` of the log `embedded`."""

    segment_bytes: int = attrs.field(default=32 << 20, validator=attrs.validators.ge(4096))
    """Size at which a file is complete and the next one begins; purging deletes whole files."""


@attrs.define(eq=False)
class _Segment:
    """A file of the log, and what is known of its content."""

    path: Path
    salt: int
    term: int
    """Of all its entries."""
    first_index: int
    before: LogId
    """Id of the entry before the first."""
    times: tuple[int, int]
    """Times of its last entry, at first those of the entry before it."""
    end: int = _HEADER.size
    """Offset after the last frame."""
    next_index: int = 0
    places: list[tuple[int, int]] = attrs.field(factory=list)
    """Index and offset of a frame every 64 KiB."""
    is_checked: bool = True
    """If not, `end` and `next_index` come from its size and the next file's header."""

    def note_frame(self, offset: int, end: int, count: int) -> None:
        if not self.places or offset - self.places[-1][1] >= _PLACE_EVERY_BYTES:
            self.places.append((self.next_index, offset))
        self.end = end
        self.next_index += count

    def place_before(self, index: int) -> tuple[int, int]:
        """Return first index and offset of a frame at or before the one that holds an index."""
        at = bisect_right(self.places, (index, self.end)) - 1
        return self.places[at] if at >= 0 else (self.first_index, _HEADER.size)

    @property
    def last_id(self) -> LogId:
        if self.next_index == self.first_index:
            return self.before
        return LogId(self.term, self.next_index - 1)


class FileLog:
    """A `CommitLog` in one local directory."""

    is_shared = False
    max_append_bytes = 1 << 30
    max_bytes = math.inf

    def __init__(self, directory: Path, options: FileLogOptions | None = None) -> None:
        self.directory = self.segment_directory = directory
        self._options = options or FileLogOptions()
        self._segments: list[_Segment] = []
        self._fd = self._synced_fd = -1
        self._reserved = 0
        self._next_look_s = 0.0
        self._has_pieces = False
        """Whether the file has pieces of a command whose entry has to follow in it."""
        self._is_beginning = False
        """An attempt to begin a file has failed. It may exist, so the old one must not grow."""
        self._worker: Worker | None = None
        self._scrubbing: asyncio.Task[None] | None = None
        self._broken: StorageError | None = None
        self._last_id = LogId.ZERO
        self._queue: deque[Coming | Committed] = deque()
        self._arrived: asyncio.Future[None] | None = None
        self.syncs = Durations()
        self.may_block = False
        """Whether the event loop does brief syncs itself: a thread costs as much as a fast disk."""
        self._sync_s = 0.0

    # Life

    async def open(self, clock: LogClock, *, is_new: bool) -> None:
        """Open and recover; see `CommitLog.open`."""
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._tell = self._loop.call_soon_threadsafe
        self._worker = Worker("dengine-sm-log")
        try:
            await self._worker.run(lambda: self._open(is_new))
        except BaseException:
            await self.close()
            raise
        clock.observe(*self._segments[-1].times)
        if not self._segments[0].is_checked:
            self._scrubbing = asyncio.create_task(self._scrub())

    async def _scrub(self) -> None:
        """Check the files that the start has skipped; a replay checks those that it reads."""
        for segment in [one for one in self._segments if not one.is_checked]:
            try:
                await in_thread(_check_skipped, segment)
            except StorageError as exc:
                if segment.path.exists():  # else it was purged
                    logger.error(
                        "%s. The node keeps serving its state; run 'dengine-sm snapshot', so that "
                        "no rebuild needs this file",
                        str(exc).partition(";")[0],
                    )

    def _open(self, is_new: bool) -> None:
        if is_new:
            create_log(self.directory, LogId.ZERO, (0, 0))
        with storage_errors(self.directory, "open the log"):
            self._segments = recover(self.directory)
            newest = self._segments[-1]
            self._last_id = newest.last_id
            self._broken = None
            self._has_pieces = self._is_beginning = False
            self._fd = os.open(newest.path, os.O_RDWR)
            self._synced_fd = os.open(self.directory / "SYNCED", os.O_RDWR)
            self._reserved = os.fstat(self._fd).st_size
            self._place = str(newest.path), os.fstat(self._fd)
            self._secure(newest)
            self._synced = _pack_synced(newest.first_index, newest.end)
            os.pwrite(self._synced_fd, self._synced, 0)

    def _secure(self, newest: _Segment) -> None:
        """Sync what a killed process may have left unsynced: its last append, and new files."""
        synced_segment, synced_end = _read_synced(self.directory / "SYNCED")
        start = synced_end if synced_segment == newest.first_index else _HEADER.size
        # Written again: after a sync that failed, another one does nothing and reports no error.
        write_at(self._fd, os.pread(self._fd, newest.end - start, start), start)
        sync_data(self._fd)
        sync_path(self.directory)
        sync_path(self.directory.parent)

    async def close(self) -> None:
        """Close the files; the follower ends."""
        worker, self._worker = self._worker, None
        if worker is None:
            return
        self._wake_follower()
        scrubbing, self._scrubbing = self._scrubbing, None
        if scrubbing is not None:
            scrubbing.cancel()
            await asyncio.wait([scrubbing])
        await worker.run(self._close)
        worker.close()

    def _close(self) -> None:
        for fd in (self._synced_fd, self._fd):
            if fd >= 0:
                with suppress(OSError):  # what was acknowledged is synced already
                    sync(fd)
                os.close(fd)
        self._fd = self._synced_fd = -1

    @property
    def first_index(self) -> int:
        """Index of the oldest entry kept."""
        return self._segments[0].first_index

    @property
    def last_log_id(self) -> LogId:
        """Id of the newest entry that was handed to `follow`, or will be read by it."""
        return self._last_id

    @property
    def synced_index(self) -> int:
        """Index of the newest entry that another process can see; `last_log_id` follows it."""
        return self._segments[-1].next_index - 1 if self._segments else 0

    def bytes_since(self, index: int) -> int:
        """Return about how many bytes the entries after an index take."""
        return sum(
            segment.end - segment.place_before(index + 1)[1]
            for segment in self._segments
            if segment.next_index > index + 1
        )

    def require_in_place(self) -> None:
        """Raise `StorageError` unless the file that is appended to still has its path."""
        path, opened = self._place
        with suppress(OSError):
            if os.path.samestat(os.stat(path), opened):
                return
        raise _replaced(Path(path))

    # Appending

    async def append(self, batch: Batch) -> None:
        """Write and sync a batch as one frame, after the pieces of large commands."""
        worker = self._worker
        if worker is None:
            batch.fail(NotRunningError(f"{self.directory}: the log is closed; nothing changed"))
            return
        if batch.size_bytes > self.max_append_bytes:
            text = f"{batch.size_bytes} bytes are more than the log takes at once"
            batch.fail(CommitLogError(f"{text}, {self.max_append_bytes}; nothing was committed"))
            return
        is_large = batch.size_bytes > _PIECE_BYTES and max(map(len, batch.commands)) > _PIECE_BYTES
        try:
            parts = await self._write_ahead(worker, batch.commands) if is_large else batch.commands
            times = self._clock.stamp()
            frame = encode((*times, tuple(parts)))  # faster than lists
            is_brief = len(frame) < _BRIEF_BYTES and self._sync_s < _BRIEF_S
            if self.may_block and is_brief and worker.is_idle:
                self._write(frame, batch, times, call)
            else:
                await worker.run(partial(self._write, frame, batch, times, self._tell))
        except StorageError as exc:
            if exc is self._broken:
                self._wake_follower()
                batch.fail(_unknown(exc))
            else:
                batch.fail(_refused(exc))
            return
        finally:
            if is_large:
                self._has_pieces = False

    async def _write_ahead(self, worker: Worker, commands: list[bytes]) -> list[bytes | list[int]]:
        """Write large commands in pieces, and return the offsets of these in their place."""
        parts: list[bytes | list[int]] = []
        for command in commands:
            starts = range(0, len(command), _PIECE_BYTES)
            pieces = [memoryview(command)[at : at + _PIECE_BYTES] for at in starts]
            if len(pieces) > 1:
                parts.append([await worker.run(partial(self._write, one)) for one in pieces])
            else:
                parts.append(command)
        return parts

    def _write(
        self,
        payload: bytes | memoryview,
        batch: Batch | None = None,
        times: tuple[int, int] = (0, 0),
        tell: Callable[..., object] = call,
    ) -> int:
        """Write a frame, sync it, and note its end, the order that recovery relies on.

        Args:
            payload: content of the frame.
            batch: whose entries it has; None for a piece of a large command.
            times: of the entries.
            tell: calls a function in the event loop.

        Returns:
            Its offset.
        """
        if self._broken is not None:
            raise StorageError(f"the log refuses writes until a restart: {self._broken}")
        with suppress(OSError):  # then the write fails, and says why
            if os.pread(self._synced_fd, _SYNCED.size, 0) != self._synced:  # `cp` keeps the inodes
                self._broken = _replaced(self.directory)
                raise self._broken
        segment = self._segments[-1]
        is_complete = segment.end >= self._options.segment_bytes or self._is_beginning
        if is_complete and not self._has_pieces:
            self.require_in_place()
            segment = self._begin_segment(segment)
        count = len(batch.commands) if batch else 0
        self._has_pieces |= not count
        offset = segment.end
        crc = _checksum(payload, segment.salt, offset, count)
        end = offset + _FRAME.size + len(payload)
        try:
            if (now_s := time.perf_counter()) >= self._next_look_s:
                require_room(segment.path)  # also notices that it was deleted
                self._next_look_s = now_s + _LOOK_S
            if end > self._reserved and not self._has_pieces:
                self._reserve(end)
            write_at(self._fd, _FRAME.pack(len(payload), count, crc) + payload, offset)
        except OSError:
            with storage_errors(segment.path, "append"):
                raise
        if batch:
            tell(self._announce, batch, segment.next_index, segment.term, times)
        self._sync_frame(segment, offset, end, count)
        if batch:
            segment.times = times
            tell(self._commit)
        return offset

    def _sync_frame(self, segment: _Segment, offset: int, end: int, count: int) -> None:
        """Sync the frame just written and note its end; a failure ends all writing."""
        synced = _pack_synced(segment.first_index, end)
        try:
            began_s = time.perf_counter()
            sync_data(self._fd)
            self._sync_s = time.perf_counter() - began_s
            self.syncs.add(self._sync_s)
            segment.note_frame(offset, end, count)
            os.pwrite(self._synced_fd, synced, 0)
            self._synced = synced
        except OSError as exc:
            # After a failed sync, a second one may report success though data is missing.
            self._broken = StorageError(f"{segment.path}: cannot sync: {exc.strerror}")
            raise self._broken from exc
        try:
            self.require_in_place()  # after the sync: a copy of the directory may lack the frame
        except StorageError as exc:
            self._broken = exc
            raise

    def _announce(self, batch: Batch, index: int, term: int, times: tuple[int, int]) -> None:
        """Hand on a batch that is being synced; the event loop has time for it meanwhile."""
        entries = EntryBlock(index, term, [times] * len(batch.commands), batch.commands)
        self._announced = Committed(entries, batch)
        self._queue.append(Coming(entries))
        self._wake_follower()

    def _commit(self) -> None:
        """Hand on the batch that was announced last."""
        self._last_id = self._announced.entries.last_id
        self._queue.append(self._announced)
        del self._announced
        self._wake_follower()

    def _reserve(self, end: int) -> None:
        """Fill the file with zeros beyond `end`; without room for that, it grows by itself."""
        with suppress(OSError):
            for offset in range(end, end + min(_RESERVE_BYTES, end), len(_ZEROS)):
                write_at(self._fd, _ZEROS, offset)
                self._reserved = offset + len(_ZEROS)

    async def begin_file(self) -> None:
        """Go on in a new file, so that a purge can delete all entries up to here."""
        if self._worker is not None:
            await self._worker.run(self._begin_file)

    def _begin_file(self) -> None:
        old = self._segments[-1]
        if old.next_index > old.first_index and not (self._has_pieces or self._broken):
            self.require_in_place()
            self._begin_segment(old)

    def _begin_segment(self, old: _Segment) -> _Segment:
        self._is_beginning = True
        with storage_errors(self.directory, "begin a file of the log"):
            segment = _create_segment(self.directory, old.term, old.last_id, old.times)
            fd, self._fd = self._fd, os.open(segment.path, os.O_RDWR)
            os.close(fd)
            self._reserved, self._place = segment.end, (str(segment.path), os.fstat(self._fd))
            self._segments.append(segment)
        self._is_beginning = False
        return segment

    # Reading

    async def follow(self, first_index: int) -> AsyncGenerator[Coming | Committed]:
        """Yield committed entries from an index on: from the files, then as they are appended."""
        self._queue.clear()
        last = self.last_log_id.index
        while self._worker is not None and first_index <= last:
            for block in await self._worker.run(partial(self._read, first_index, last)):
                first_index = block.last_id.index + 1
                yield Committed(block)
        while self._worker is not None:
            while self._queue:
                yield self._queue.popleft()
            if self._broken is not None:
                raise self._broken
            self._arrived = self._loop.create_future()
            await self._arrived

    def _wake_follower(self) -> None:
        if self._arrived is not None and not self._arrived.done():
            self._arrived.set_result(None)

    def _read(self, first_index: int, last: int) -> list[EntryBlock]:
        """Read some blocks from the files, beginning with an index and at most up to another."""
        if first_index < self.first_index:
            raise PurgedError(f"the log begins at index {self.first_index}, not {first_index}")
        for segment in self._segments:
            if segment.next_index > first_index:
                break
        blocks: list[EntryBlock] = []
        for block in read_segment(segment, first_index):
            blocks.append(EntryBlock.of(block[: last + 1 - block.first_index]))
            if len(blocks) == _READ_BLOCKS or block.last_id.index >= last:
                break
        if not blocks or blocks[0].first_index != first_index:
            if not segment.is_checked:
                _check_skipped(segment)
            raise CorruptionError(
                f"{segment.path}: the entry with index {first_index} is damaged", path=segment.path
            )
        return blocks

    async def purge(self, up_to: int) -> None:
        """Delete the files whose entries are all at or below an index."""
        if self._worker is not None:
            await self._worker.run(lambda: self._purge(up_to))

    def _purge(self, up_to: int) -> None:
        with storage_errors(self.directory, "purge the log"):
            while len(self._segments) > 1 and self._segments[1].first_index <= up_to + 1:
                self._segments[0].path.unlink()
                sync_path(self.directory)
                self._segments = self._segments[1:]


def _replaced(path: Path) -> StorageError:
    return StorageError(
        f"{path}: was deleted, moved or replaced while the node ran; it acknowledges no more "
        "writes. Stop all processes before you move or restore a data directory",
        path=path,
    )


def _refused(exc: StorageError) -> CommitLogError:
    error = CommitLogError(f"nothing was committed: {exc}")
    error.__cause__ = exc
    return error


def _unknown(exc: StorageError) -> ProposalOutcomeUnknown:
    error = ProposalOutcomeUnknown(f"the command may be committed: {exc}")
    error.__cause__ = exc
    return error


# The files


def create_log(
    directory: Path, last: LogId, times: tuple[int, int], blocks: Iterable[EntryBlock] = ()
) -> None:
    """Replace the log in a directory by one that follows `last`, and has only these entries.

    Later entries get a higher term, so that their ids differ from any that were lost.
    """
    with storage_errors(directory, "create the log"):
        # One that exists may be a link or a mount point, or have others' files: it is not replaced.
        is_there = os.path.lexists(directory)
        aside = directory.with_name(f"{directory.name}-{secrets.token_hex(4)}.new")
        make_directory(filled := directory if is_there else aside)
        for path in segment_paths(filled):
            path.unlink()
        try:
            last, times = _write_segments(filled, last, times, iter(blocks))
        except BaseException:
            for path in segment_paths(filled):
                path.unlink()
            raise
        _create_file(filled / "SYNCED", _pack_synced(last.index + 1, _HEADER.size))
        _create_segment(filled, last.term + 1, last, times)
        if not is_there:
            os.replace(aside, directory)
            sync_path(directory.parent)


def _write_segments(
    directory: Path, last: LogId, times: tuple[int, int], blocks: Iterator[EntryBlock]
) -> tuple[LogId, tuple[int, int]]:
    """Write entries into new files; return the id and the times of the last one."""
    block, most_bytes = next(blocks, None), FileLogOptions().segment_bytes
    while block:
        segment = _create_segment(directory, block.term, last, times)
        with open(segment.path, "ab") as file:
            while block and block.term == segment.term and file.tell() < most_bytes:
                for times, run in groupby(
                    zip(block.times, block.payloads, strict=True), itemgetter(0)
                ):
                    commands = [command for _, command in run]
                    payload, count = encode((*times, commands)), len(commands)
                    crc = _checksum(payload, segment.salt, file.tell(), count)
                    file.write(_FRAME.pack(len(payload), count, crc) + payload)
                last, block = block.last_id, next(blocks, None)
            file.flush()
            sync(file.fileno())
    return last, times


def segment_paths(directory: Path) -> list[Path]:
    """Return the files of a log, oldest first."""
    return sorted(directory.glob("[0-9]" * 20 + ".log"))


def first_id(directory: Path) -> LogId:
    """Return the id of the entry before a log's first."""
    return _read_header(segment_paths(directory)[0]).before


def time_at(directory: Path, index: int) -> int:
    """Return the time of an entry; if the log does not tell, that of the next one, or 0."""
    paths = segment_paths(directory)
    at = bisect_right(paths, directory / f"{index + 1:020}.log")
    if not at:
        raise PurgedError(f"the log begins after index {index}")
    segment = _read_header(paths[at - 1])
    if segment.before.index == index and segment.times[0]:
        return segment.times[0]
    blocks = read_segment(segment, max(index, segment.first_index))
    return next((block.times[0][0] for block in blocks), 0)


def is_unfinished(path: Path) -> bool:
    """Tell whether a file is what a crash left of a new log that had no segment yet."""
    if path.name == "SYNCED":
        return path.read_bytes() == _pack_synced(1, _HEADER.size)
    return path.name in ("SYNCED.tmp", f"{1:020}.tmp")


def _create_segment(directory: Path, term: int, before: LogId, times: tuple[int, int]) -> _Segment:
    first_index = before.index + 1
    path = directory / f"{first_index:020}.log"
    salt = secrets.randbits(32)
    header = _HEADER.pack(b"DSLG", _VERSION, salt, term, first_index, before.term, *times, 0)[:-4]
    _create_file(path, header + crc32(header).to_bytes(4, "big"))
    return _Segment(path, salt, term, first_index, before, times, next_index=first_index)


def _create_file(path: Path, content: bytes) -> None:
    aside = path.with_suffix(".tmp")
    fd = os.open(aside, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    try:
        write_at(fd, content, 0)
        sync(fd)
    finally:
        os.close(fd)
    os.replace(aside, path)
    sync_path(path.parent)


def recover(directory: Path) -> list[_Segment]:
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


def check_log(directory: Path, least_bytes: float = math.inf) -> tuple[list[_Segment], int]:
    """Check every byte of a log, or its last files with at least so many; change nothing.

    Returns:
        Its files, and the size of what a crash left of an unfinished append.

    Raises:
        DataLossError: an entry that was acknowledged is damaged or missing.
    """
    paths = segment_paths(directory)
    if not paths:
        raise _lost(directory, "the commit log is missing")
    segments = [_read_header(path) for path in paths]
    checked = len(segments)
    while checked and least_bytes > 0:
        checked -= 1
        _read_frames(segments[checked])
        least_bytes -= segments[checked].end
    for at, (segment, following) in enumerate(pairwise(segments)):
        if at < checked:
            segment.is_checked = False
            segment.end, segment.next_index = segment.path.stat().st_size, following.first_index
        else:
            _check_end(segment, following.before)
    newest = segments[-1]
    synced_segment, synced_end = _read_synced(directory / "SYNCED")
    if (synced_segment, synced_end) > (newest.first_index, newest.end):
        raise _lost(
            newest.path,
            f"damaged at offset {newest.end}: acknowledged entries from index "
            f"{newest.next_index} on cannot be read",
        )
    return segments, _unfinished_bytes(newest)


def _read_frames(segment: _Segment) -> None:
    for offset, count, payload in _frames(segment.path.read_bytes(), segment, _HEADER.size):
        segment.note_frame(offset, offset + _FRAME.size + len(payload), count)
        if count:
            last = payload
    if segment.next_index > segment.first_index:
        time_ms, elapsed_ms, _ = decode_prefix(last)
        segment.times = (time_ms, elapsed_ms)


def _check_end(segment: _Segment, last: LogId) -> None:
    if segment.last_id != last:
        raise _lost(
            segment.path,
            f"damaged at offset {segment.end}: entries {segment.next_index} to {last.index} "
            "cannot be read",
        )


def _check_skipped(segment: _Segment) -> None:
    """Check a file that the start has not read; raise `DataLossError` for damage."""
    found = _read_header(segment.path)
    with storage_errors(segment.path, "read"):
        _read_frames(found)
    _check_end(found, segment.last_id)


def _unfinished_bytes(segment: _Segment) -> int:
    data = segment.path.read_bytes()
    rest = len(data[segment.end :].rstrip(b"\0"))
    # SYNCED may be old after a power failure: a later sound frame shows that this one was synced.
    for place in _MAYBE_FRAME.finditer(data, segment.end + 1, segment.end + rest):
        if next(_frames(data, segment, place.start()), None):
            raise _lost(segment.path, f"damaged at offset {segment.end}, with entries after it")
    return rest


def read_sound(directory: Path, needed: int = 1) -> Iterator[EntryBlock]:
    """Yield the entries of a log up to the first that is damaged or missing; for `recover`.

    Args:
        directory: of the log.
        needed: files that end before this index are skipped, with their damage.
    """
    expected: LogId | None = None
    paths = segment_paths(directory)
    for path in paths[max(0, bisect_right(paths, directory / f"{needed:020}.log") - 1) :]:
        try:
            segment = _read_header(path)
            if expected not in (None, segment.before):
                return
            expected = segment.before
            for block in read_segment(segment, segment.first_index):
                yield block
                expected = block.last_id
        except StorageError:
            return


def read_segment(segment: _Segment, first_index: int) -> Iterator[EntryBlock]:
    """Yield the entries of a file from an index on, in blocks of convenient size."""
    with storage_errors(segment.path, "read"):
        data = segment.path.read_bytes()
    yield from _blocks(data, segment, first_index)


def _blocks(data: bytes, segment: _Segment, first_index: int) -> Iterator[EntryBlock]:
    index, offset = segment.place_before(first_index)
    times: list[tuple[int, int]] = []
    commands: list[bytes] = []
    for at, count, payload in _frames(data, segment, offset):
        skipped = max(0, first_index - index)
        index += count
        if skipped >= count:
            continue
        time_ms, elapsed_ms, frame = decode_prefix(payload)
        if commands and (len(commands) + count > MAX_BATCH_COMMANDS or at - offset > _BLOCK_BYTES):
            yield EntryBlock(first_index, segment.term, times, commands)
            first_index += len(commands)
            times, commands, offset = [], [], at
        commands += [
            one if type(one) is bytes else _join(data, segment, one) for one in frame[skipped:]
        ]
        times += [(time_ms, elapsed_ms)] * (count - skipped)
    if commands:
        yield EntryBlock(first_index, segment.term, times, commands)


def _join(data: bytes, segment: _Segment, offsets: list[int]) -> bytes:
    """Return a large command, whose pieces are at these offsets."""
    pieces = [next(_frames(data, segment, offset), None) for offset in offsets]
    if None in pieces:
        raise CorruptionError(f"{segment.path}: a large command is damaged", path=segment.path)
    return b"".join(piece[2] for piece in pieces if piece)


def _frames(
    data: bytes, segment: _Segment, offset: int, base: int = 0
) -> Iterator[tuple[int, int, memoryview]]:
    """Yield offset, entries and payload of each frame, up to the first that is not valid.

    `base` is the offset in the file at which the data begins.
    """
    view = memoryview(data)
    while (start := offset - base + _FRAME.size) < len(data):
        size, count, crc = _FRAME.unpack_from(data, offset - base)
        payload = view[start : start + size]
        if not size or len(payload) < size:
            return
        if crc != _checksum(payload, segment.salt, offset, count):
            return
        yield offset, count, payload
        offset += _FRAME.size + size


def _checksum(payload: bytes | memoryview, salt: int, offset: int, count: int) -> int:
    """Return a checksum that only this payload has, and only at this place of this file."""
    return crc32(payload, crc32(b"%d %d %d" % (salt, offset, count)))


def check_version(path: Path) -> None:
    """Refuse a file of another version, whose header may have another size."""
    with open(path, "rb") as file:
        header = file.read(_HEADER.size)
    version, crc = int.from_bytes(header[4:8], "big"), int.from_bytes(header[-4:], "big")
    if header[:4] != b"DSLG" or version == _VERSION:
        return
    is_flipped = crc == crc32(b"DSLG" + _VERSION.to_bytes(4, "big") + header[8:-4])
    if crc == crc32(header[:-4]) or (0 < version < 256 and not is_flipped):
        raise StorageFormatError(
            f"{path}: has log format version {version}, expected version {_VERSION}; use the "
            "release that wrote it; nothing was changed",
            path=path,
        )


def _read_header(path: Path) -> _Segment:
    with storage_errors(path, "read"), open(path, "rb") as file:
        header = file.read(_HEADER.size)
    if len(header) < _HEADER.size or crc32(header[:-4]) != int.from_bytes(header[-4:], "big"):
        raise _lost(path, "the header is damaged")
    magic, version, salt, term, first, before, *times, _ = _HEADER.unpack(header)
    if magic != b"DSLG" or version != _VERSION or path.stem != f"{first:020}":
        raise _lost(path, f"expected a log file of version {_VERSION} from index {path.stem}")
    last = LogId(before, first - 1)
    return _Segment(path, salt, term, first, last, (times[0], times[1]), next_index=first)


def _pack_synced(first_index: int, end: int) -> bytes:
    return _SYNCED.pack(first_index, end, crc32(b"%d %d" % (first_index, end)))


def _read_synced(path: Path) -> tuple[int, int]:
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        raise _lost(path, "the file is missing") from None
    return _unpack_synced(data, path)


def _unpack_synced(data: bytes, path: Path) -> tuple[int, int]:
    if len(data) == _SYNCED.size:
        first_index, end, _ = _SYNCED.unpack(data)
        if data == _pack_synced(first_index, end):
            return first_index, end
    raise _lost(path, "damaged")


def _lost(path: Path, problem: str) -> DataLossError:
    return DataLossError(
        f"{path}: {problem}; nothing was changed. 'dengine-sm recover' shows what is left and how "
        "to recover it",
        path=path,
    )
