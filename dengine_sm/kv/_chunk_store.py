"""Gives the execution of one chunk its access to the engine.

A chunk is first executed on the event loop, with a `ChunkStore`. If it turns out to be long, it is
executed again in a thread, with a `LongChunkStore`. Only a long chunk may *write ahead*: it stores
rows of its history before the write that changes its keys; see `_chunk_history.py`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import CancelledError
from typing import TypeVar

from dengine_sm.errors import CorruptionError
from dengine_sm.storage._memory import MemoryEngine
from dengine_sm.storage._storage import Storage
from dengine_sm.storage._store import StoredEngine
from dengine_sm.storage.engine import View

T = TypeVar("T")

_BYTES_OF_A_ROW = 16 << 10
"""A scanned row counts as one more row for each multiple of this size in its value."""


class LongChunkError(Exception):
    """A chunk would block the event loop for long, so it has to be executed in a thread."""


class ChunkStore:
    """Reads the stored rows without the changes of a chunk.

    A view of the engine is opened at the first scan.

    Args:
        storage: holds the open engine.
        most_rows: `LongChunkError` is raised once scans have read more rows than this. Reads of
            single keys do not count. It is None for a chunk in a thread.
    """

    def __init__(self, storage: Storage, most_rows: int | None) -> None:
        engine = storage.store
        self.pack = engine.pack
        self.get = engine.get
        # `get_leading` reads only the first keys if their values are large. The in-memory engine
        # copies no values, so it can read all keys with `get_many`.
        self.get_leading = (
            engine.get_leading if isinstance(engine, StoredEngine) else engine.get_many
        )

        self._storage = storage
        self._engine = engine
        self._rows_left = most_rows
        self._view: View | None = None

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of a range, in key order."""
        if self._rows_left == 0:
            raise LongChunkError
        if self._view is None:
            self._view = self._engine.view()
        if self._rows_left is None:
            return self._view.scan(start, stop)
        if isinstance(self._engine, MemoryEngine):
            self._spend(self._engine.unsorted_keys(stop))
        return self._counted(self._view.scan(start, stop))

    def _counted(self, rows: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
        for row in rows:
            self._spend(1 + len(row[1]) // _BYTES_OF_A_ROW)
            yield row

    def _spend(self, rows: int) -> None:
        assert self._rows_left is not None
        self._rows_left -= rows
        if self._rows_left < 0:
            raise LongChunkError

    def write_ahead(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Raise `LongChunkError`, because only a `LongChunkStore` may write ahead.

        This store also serves the machine's `prepare`, whose chunk may never be committed.
        """
        raise LongChunkError

    def written_ahead(self, key: bytes) -> bytes:
        """Return a row that `write_ahead` has set.

        The row is read from the engine, because the view may have been opened before that write.
        """
        row = self.get(key)
        if row is None:
            raise CorruptionError(f"the row {key!r} was written, but is not found")
        return row

    def close(self) -> None:
        """Close the view."""
        if self._view is not None:
            self._view.close()


class LongChunkStore(ChunkStore):
    """The store of a chunk that is executed in a thread, and may write its history ahead.

    That thread can outlast a cancelled `apply_chunk`. So no other chunk may be executed before
    `take_back` has returned.
    """

    def __init__(self, storage: Storage) -> None:
        super().__init__(storage, None)
        self._in_use = threading.Lock()
        self._is_abandoned = False
        self._keys_ahead: set[bytes] = set()

    @property
    def is_in_use(self) -> bool:
        """Whether a thread is in `run`, `take_back` or `abandon` at this moment."""
        return self._in_use.locked()

    def run(self, execute: Callable[[], T]) -> T:
        """Call the function that executes the chunk on this store."""
        with self._in_use:
            if self._is_abandoned:  # the thread has begun only after its caller gave up
                raise CancelledError
            return execute()

    def write_ahead(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Set or delete rows of the history; after a failure, the machine refuses all chunks."""
        self._storage.require_sound()
        self._keys_ahead.update(rows)
        try:
            self._engine.write(rows)
        except BaseException as exc:
            self._storage.fail(exc, rows)

    def take_back(self) -> None:
        """Wait for the execution to end, and delete the history rows that it has written ahead.

        An execution that has not begun yet is refused. A second call deletes nothing.
        """
        with self._in_use:
            self._is_abandoned = True
            if self._keys_ahead:
                self.write_ahead(dict.fromkeys(self._keys_ahead))
                self._keys_ahead.clear()

    def abandon(self) -> None:
        """Wait for the execution to end, but leave the rows that it has written ahead.

        The machine's next start deletes them.
        """
        with self._in_use:
            self._is_abandoned = True
            self._keys_ahead.clear()
