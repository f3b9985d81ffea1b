"""Copies of a large revision's previous values, which outlast a compaction of the history.

A watcher may want the previous values of more deleted keys than fit in memory. Its events are then
*abridged*, which means that they lack these values, and it reads the values from a copy.

Each copy is an unnamed file, so even a killed process leaves none behind. The file is in the data
directory, because the system's temporary directory may be in memory. A watcher whose copy could not
be made, or is closed, reads the history instead.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import math
import tempfile
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, Self

from dengine_sm._base.system.forks import uninherited
from dengine_sm.files import KEPT_FREE_BYTES, free_bytes
from dengine_sm.kv._events import AbridgedEvent, ReadPrevious
from dengine_sm.kv._history import Place

logger = logging.getLogger("dengine_sm.server")


class Copies:
    """Tracks the open copies of one feed, and decides whether another one may be made.

    Args:
        directory: the place for the files.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._lock = threading.Lock()
        self._open: set[Copy] = set()
        self._erased_to: float = 0

    def admit(self, copy: Copy) -> bool:
        """Register a copy that is about to be written; False if `erase` has covered its revision.

        Raises:
            OSError: all copies together would be larger than the free disk space that remains,
                which the node needs too.
        """
        room_bytes = free_bytes(self.directory) - KEPT_FREE_BYTES
        with self._lock:
            if copy.revision <= self._erased_to:
                return False

            others = self._open - {copy}
            total_bytes = copy.size_bytes + sum(other.size_bytes for other in others)
            if total_bytes > room_bytes - copy.size_bytes:
                raise OSError(errno.ENOSPC, f"too little room for {copy.size_bytes} bytes")

            self._open.add(copy)
            return True

    def forget(self, copy: Copy) -> None:
        """Stop counting a copy that is closed."""
        with self._lock:
            self._open.discard(copy)

    def erase(self, revision: float) -> None:
        """Close the copies of all revisions through `revision`, and admit no more for those."""
        if revision <= self._erased_to:
            return

        with self._lock:
            self._erased_to = revision
            erased = [copy for copy in self._open if copy.revision <= revision]
        for copy in erased:
            copy.close()

    def close(self) -> None:
        """Close all copies, and admit no more."""
        self.erase(math.inf)


class Copy:
    """A temporary file with the previous rows of some abridged events of one revision.

    The file stays open while it has *holders*, which are the users that have not called `release`
    yet. Threads call `fill` and `read`, and the event loop counts the holders. The creator is the
    first holder, so it can close the file even if it was cancelled while its thread went on.
    """

    def __init__(self, copies: Copies) -> None:
        self.revision = 0
        """The revision of the rows; 0 until `fill` is called."""
        self.size_bytes = 0
        self._copies = copies
        self._holders = 1
        self._offsets: dict[Place, int] = {}

        self._is_closed = False
        self._file: IO[bytes] | None = None
        self._lock = threading.Lock()
        """Held for each use of the file, whose position all readers share."""

    def fill(self, events: Sequence[AbridgedEvent], read: ReadPrevious) -> None:
        """Write the previous rows of events; after an `OSError`, close the copy instead."""
        self.revision = events[0].revision
        self.size_bytes = sum(event.row_bytes for event in events)
        # `fill` may be called twice, because the node repeats a read after it has repaired a state.
        self._offsets = {}

        try:
            if self._copies.admit(self):
                self._write(events, read)
        except OSError as exc:
            if not self._is_closed:
                text = "a compaction may end the watches within revision %d, which has no copy: %s"
                logger.warning(text, self.revision, exc)
            self._close_now()

    def _write(self, events: Sequence[AbridgedEvent], read: ReadPrevious) -> None:
        with self._lock:
            if self._file is None and not self._is_closed:
                # A forked child that inherited the file would keep its values after a purge.
                uninherited(self._create_file)

        for event in events:
            row = read(event)
            with self._lock:
                file = self._open_file()
                self._offsets[event.place] = file.tell()
                file.write(row)

        with self._lock:
            self._open_file().flush()

    def _create_file(self) -> Self:
        # Some file systems name the file for a moment; the node ignores names with a leading dot.
        folder = self._copies.directory
        self._file = tempfile.TemporaryFile(prefix=".", dir=folder)  # noqa: SIM115  # see `close`
        return self

    def fileno(self) -> int:
        """Return the file's descriptor, or -1 if there is none."""
        file = self._file
        return -1 if file is None or file.closed else file.fileno()

    def _open_file(self) -> IO[bytes]:
        if self._is_closed or self._file is None:
            raise OSError(errno.EBADF, "the copy is closed")
        return self._file

    def read(self, event: AbridgedEvent) -> bytes:
        """Return the previous row of an event that `fill` was given.

        Raises:
            OSError: the copy is closed, or the disk has failed.
        """
        with self._lock:
            file = self._open_file()
            file.seek(self._offsets[event.place])
            return file.read(event.row_bytes)

    def hold(self) -> None:
        """Keep the copy open until one more call of `release`."""
        self._holders += 1

    def release(self) -> None:
        """Close the copy if this was its last holder."""
        self._holders -= 1
        if not self._holders:
            self.close()

    def close(self) -> None:
        """Refuse reads and writes at once, and close the file in a thread, as closing is slow."""
        self._is_closed = True
        if not self.revision:  # a `fill` that begins after this point opens no file
            return

        try:
            asyncio.get_running_loop().run_in_executor(None, self._close_now)
        except RuntimeError:  # the event loop has ended, or no thread can be started
            self._close_now()

    def _close_now(self) -> None:
        self._is_closed = True
        # On a full disk, `close` fails to write its buffer, but still closes the descriptor.
        with self._lock, suppress(OSError):
            if self._file is not None:
                self._file.close()
        self._copies.forget(self)
