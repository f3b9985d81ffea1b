"""An application's rows for a reader that needs only a few of them, such as `history`."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Mapping

from dengine_sm.storage._snapshot_file import SnapshotBlocks

_MEMORY_BYTES = 128 << 20
"""About how many bytes of rows may be written or loaded before they move from memory to SQLite."""
_ROW_BYTES = 150
"""The memory that a row needs in addition to its key and its value."""


class LazyRows:
    """The rows of a snapshot with later changes. A block is read when one of its rows is needed.

    Args:
        database: an empty database, for the rows that exceed the memory.
        snapshot: None for the empty state.
    """

    def __init__(self, database: sqlite3.Connection, snapshot: SnapshotBlocks | None) -> None:
        self._database = database
        self._snapshot = snapshot
        self._loaded_blocks: set[int] = set()

        # A row is looked up in this order: in `_changed`, in the database, and in `_loaded`.
        self._changed: dict[bytes, bytes | None] = {}
        self._loaded: dict[bytes, bytes] = {}
        self._held_bytes = 0
        self._has_stored = False

        # A deleted row stays as NULL, so that a block that is loaded later cannot bring it back.
        database.execute("CREATE TABLE rows (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID")

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a row."""
        if key in self._changed:
            return self._changed[key]

        self._load(key, key)
        query = "SELECT value FROM rows WHERE key = ?"
        if self._has_stored and (stored := self._database.execute(query, [key]).fetchone()):
            value: bytes | None = stored[0]
            return value

        return self._loaded.get(key)

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of a range."""
        stop = stop or b"\xff"
        self._load(start, stop)
        self._store()

        query = "SELECT * FROM rows WHERE key >= ? AND key < ? AND value NOT NULL ORDER BY key"
        return self._database.execute(query, [start, stop])

    def write(self, changes: Mapping[bytes, bytes | None]) -> None:
        """Write the changed rows; a value of None deletes its row."""
        self._changed.update(changes)
        self._count(changes)

    def _load(self, first: bytes, last: bytes) -> None:
        """Load the blocks of the snapshot that may have a key from `first` up to `last`."""
        if (snapshot := self._snapshot) is None:
            return

        for number in range(snapshot.number_for(first), snapshot.number_for(last) + 1):
            if number not in self._loaded_blocks:
                rows = dict(zip(*snapshot.read(number), strict=True))
                self._loaded.update(rows)
                self._loaded_blocks.add(number)
                self._count(rows)

    def _count(self, rows: Mapping[bytes, bytes | None]) -> None:
        self._held_bytes += _ROW_BYTES * len(rows) + sum(map(len, filter(None, rows.values())))
        if self._held_bytes > _MEMORY_BYTES:
            self._store()

    def _store(self) -> None:
        """Move the rows from memory to the database."""
        self._database.executemany("INSERT OR IGNORE INTO rows VALUES (?, ?)", self._loaded.items())
        self._database.executemany("REPLACE INTO rows VALUES (?, ?)", self._changed.items())
        self._has_stored = True

        self._loaded.clear()
        self._changed.clear()
        self._held_bytes = 0
