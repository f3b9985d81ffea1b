"""The engine as the execution of one chunk uses it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from dengine_sm.errors import CorruptionError
from dengine_sm.storage._memory import MemoryEngine
from dengine_sm.storage._storage import Storage
from dengine_sm.storage._store import StoredEngine
from dengine_sm.storage.engine import View

_BYTES_OF_A_ROW = 16 << 10
"""A scanned row counts once more for each this many bytes."""


class LongChunkError(Exception):
    """A chunk would block the event loop for long, so it has to be executed in a thread."""


class ChunkStore:
    """Reads the stored rows without the changes of a chunk, and writes its history ahead.

    A view of the engine is opened at the first scan.

    Args:
        storage: holds the open engine.
        most_rows: None for a chunk in a thread. Otherwise `LongChunkError` is raised for a write,
            and once scans have read more rows than this. Reads of single keys do not count.
    """

    def __init__(self, storage: Storage, most_rows: int | None) -> None:
        engine = storage.store
        self.pack = engine.pack
        self.get = engine.get
        # The values in memory are not copied, so their size does not matter.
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
        """Set or delete rows of the history; after a failure, the machine refuses all chunks."""
        if self._rows_left is not None:
            raise LongChunkError  # `prepare` writes nothing, because its chunk may never commit

        self._storage.require_sound()
        try:
            self._engine.write(rows)
        except BaseException as exc:
            self._storage.fail(exc, rows)

    def written_ahead(self, key: bytes) -> bytes:
        """Return a row that `write_ahead` has set, which the view may be too old to show."""
        row = self.get(key)
        if row is None:
            raise CorruptionError(f"the row {key!r} was written, but is not found")
        return row

    def close(self) -> None:
        """Close the view."""
        if self._view is not None:
            self._view.close()
