"""Reads the log `embedded` from outside the node that writes it; `segments.py` has the format."""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Generator, Iterable, Iterator
from contextlib import suppress
from io import FileIO
from pathlib import Path
from weakref import finalize

from dengine_sm._base.system.boot_time import boot_time_ns
from dengine_sm.contract import LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import DataLossError, StorageLockedError
from dengine_sm.files import DirectoryLock, storage_errors
from dengine_sm.log._embedded.segments import (
    FRAME,
    SYNCED,
    Frame,
    Segment,
    data_loss,
    decode_frames,
    frames_in,
    read_header,
    segment_paths,
    unpack_synced,
)
from dengine_sm.log.contract import PurgedError

_LOOK_S = 0.002
"""The least time between two checks that the log's file SYNCED is still the file that was opened.
Checking more often is needless: replacing the log and starting a node on the new one takes longer
than this.
"""
_READ_BYTES = 1 << 20


class SyncedEnd:
    """Reads the file SYNCED, which says where the log's synced part ends after each commit."""

    def __init__(self, directory: Path) -> None:
        self.path = str(directory / "SYNCED")
        with storage_errors(directory, "read"):
            self._fd = os.open(self.path, os.O_RDONLY)
            # The file is not closed at exit, when other threads may still read it.
            finalize(self, os.close, self._fd).atexit = False
            self.status = os.fstat(self._fd)
        self._next_look_s = 0.0

    def read(self) -> bytes:
        """Return the content of SYNCED; empty bytes if another file has taken its place."""
        if (now_s := time.monotonic()) >= self._next_look_s:
            try:
                if not os.path.samestat(os.stat(self.path), self.status):
                    return b""
            except (FileNotFoundError, NotADirectoryError):
                return b""
            self._next_look_s = now_s + _LOOK_S
        return os.pread(self._fd, SYNCED.size, 0)


class Tail:
    """Reads the new entries of an embedded log that another process may be writing.

    It changes no file. It reads only up to the offset in the log's file SYNCED, which says how far
    the writer has synced the log.

    Args:
        directory: holds the files of the log.
        last: the entry after which reading begins.
        has_node: whether a node is known to have opened the log since the last power failure. A
            power failure can leave SYNCED out of date, and a node corrects it.
    """

    def __init__(self, directory: Path, last: LogId = LogId.ZERO, has_node: bool = False) -> None:
        self._has_node = has_node
        self._directory = directory
        self._synced = SyncedEnd(directory)
        self._first = last
        self.index = last.index
        """The index of the last entry that was read or skipped."""
        self._seen: bytes | None = None
        self._frame: tuple[int, bytes] = 0, b""
        """The offset and the head of the last frame that was read. If the file no longer has that
        head there, the log was replaced, as by a restored copy.
        """
        self._segment: Segment | None = None
        self._skims = False

    def has_news(self) -> bool:
        """Tell whether the file SYNCED has changed since the last `read`; True before the first."""
        return self._synced.read() != self._seen

    def skim(self) -> Iterator[EntryBlock]:
        """Do what `read` does, but yield only the last entries of each file, to find the end."""
        self._skims = True
        return self.read()

    def read(self, after: int = 0) -> Generator[EntryBlock, None, None]:
        """Yield the entries that are new since the last call, at least all acknowledged ones.

        After an error, this `Tail` cannot be used again.

        Args:
            after: entries up to this index may be left out.

        Raises:
            PurgedError: the next entry was purged, or the log was replaced.
            StorageError: the log is damaged.
        """
        synced, newest, end = self._read_synced()
        reads_all = self._seen is None and self._may_be_too_old(newest, end)
        segment = self._segment or self._open(self._first_path())
        if segment.first_index < newest <= after + 1:
            segment = self._open(self._path_of(newest))

        while segment.first_index < newest or reads_all:
            yield from self._read_to(segment, None, after)
            following = self._path_of(segment.next_index)
            is_last = segment.first_index >= newest and not following.exists()
            if is_last or following == segment.path:
                break
            segment = self._open(following)
        else:
            end_here = end if segment.first_index == newest else segment.end
            yield from self._read_to(segment, end_here, after)

        if (segment.first_index, segment.end) < (newest, end):
            raise data_loss(segment.path, f"damaged at offset {segment.end}")
        if segment.next_index <= max(self.index, after):
            raise PurgedError(f"the log ends before index {max(self.index, after)}")

        self._segment = segment
        self._seen = synced
        self.index = segment.next_index - 1

    def _may_be_too_old(self, newest: int, end: int) -> bool:
        """Tell whether SYNCED may be out of date, so that acknowledged entries follow its offset.

        A power failure can cause that, until a node opens the log and corrects SYNCED. While a node
        runs, the frames after that offset are not synced yet, and must not be read.

        Args:
            newest: the first log index of the newest file, according to SYNCED.
            end: the offset up to which that file is synced, according to SYNCED.
        """
        if self._synced.status.st_mtime_ns < time.time_ns() - boot_time_ns():
            return True
        if self._has_node:
            return False

        # The check above misses a directory that was copied after a power failure, because copied
        # files have new times. So look for data after the offset, and then test by the directory's
        # lock that no node runs. The lock is tried last, because no node can start while it is
        # held.
        with suppress(OSError, StorageLockedError), FileIO(self._path_of(newest)) as file:
            has_more = any(os.pread(file.fileno(), FRAME.size, end))
            if has_more or segment_paths(self._directory)[-1] != self._path_of(newest):
                with DirectoryLock(self._directory.parent).held(is_reader=True):
                    return True

        return False

    def _read_synced(self) -> tuple[bytes, int, int]:
        """Return the bytes of SYNCED, the first index of the newest file, and its synced end."""
        bad_content = None
        while synced := self._synced.read():
            try:
                return synced, *unpack_synced(synced, self._directory)
            except DataLossError:
                # A read during a write may return a mix of old and new bytes. So SYNCED counts as
                # damaged only if two reads in a row return the same invalid content.
                if bad_content == (bad_content := synced):
                    raise data_loss(Path(self._synced.path), "damaged") from None
                time.sleep(_LOOK_S)
        raise PurgedError("the log was replaced")

    def _path_of(self, first_index: int) -> Path:
        return self._directory / f"{first_index:020}.log"

    def _first_path(self) -> Path:
        paths = [
            path for path in segment_paths(self._directory) if int(path.stem) <= self.index + 1
        ]
        if not paths:
            raise PurgedError(f"the log no longer has the entry after {self._first}")
        return paths[-1]

    def _open(self, path: Path) -> Segment:
        segment = read_header(path)
        self._frame = (0, b"")
        if segment.before.index == self._first.index and segment.before != self._first:
            raise PurgedError(f"the log does not follow {self._first}")
        return segment

    def _read_to(self, segment: Segment, end: int | None, after: int) -> Iterator[EntryBlock]:
        """Yield a file's unread entries up to the offset `end`, or all of them if that is None.

        Entries up to the log index `after` are left out.
        """
        try:
            with FileIO(segment.path) as file:
                fd = file.fileno()
                head_offset, head = self._frame
                base = segment.end
                end = os.fstat(fd).st_size if end is None else end
                if end < base or os.pread(fd, len(head), head_offset) != head:
                    raise PurgedError("the log was replaced")
                frames: Iterable[Frame] = self._passing(segment, fd, end)
                index = segment.next_index
                if self._skims:
                    frames = deque((frame for frame in frames if frame[1]), 1)
                    index = segment.next_index - sum(count for _, count, _ in frames)

                yield from decode_frames(fd, segment, frames, index, max(after, self.index) + 1)
        except OSError:
            with storage_errors(segment.path, "read"):
                raise

    def _passing(self, segment: Segment, fd: int, end: int) -> Iterator[Frame]:
        """Read a log file's frames from the offset `segment.end` to `end`, and yield them.

        Before each frame is yielded, `segment.end` and `segment.next_index` are advanced past it,
        so that the next call continues there.
        """
        size = _READ_BYTES
        while True:
            base = segment.end
            data = os.pread(fd, min(size, end - base), base)
            for offset, count, payload in frames_in(data, segment, base, base):
                segment.next_index += count
                segment.end = offset + FRAME.size + len(payload)
                self._frame = offset, data[offset - base : offset - base + FRAME.size]
                yield offset, count, payload

            if len(data) < size:
                return

            # Without progress, the next frame is either larger than what was read, or not valid.
            size = _READ_BYTES if segment.end > base else FRAME.size + FRAME.unpack_from(data)[0]
            if segment.end == base and size <= len(data):
                return
