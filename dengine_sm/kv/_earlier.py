"""Reads a range of keys as it was at an earlier revision."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import merge

from sortedcontainers import SortedDict

from dengine_sm.kv._commands import Range
from dengine_sm.kv._history import (
    LARGE_REVISION_BYTES,
    HistoryRows,
    Place,
    PreviousRows,
    records_since,
)
from dengine_sm.kv._state import State, stored_range
from dengine_sm.storage._rows import Rows


class _EarlierRows:
    """The present rows, overlaid with the earlier rows of the keys that have changed since.

    `earlier` has the earlier row of each changed key. It has None if the key was absent, and a
    `Place` if the row was not loaded, and has to be read from the history when it is needed.
    """

    def __init__(
        self, rows: Rows, history: HistoryRows, earlier: dict[bytes, bytes | Place | None]
    ) -> None:
        self._rows = rows
        self._history = PreviousRows(history)
        self._earlier = SortedDict(earlier)

    def get(self, key: bytes) -> bytes | None:
        if key not in self._earlier:
            return self._rows.get(key)

        row: bytes | Place | None = self._earlier[key]
        return self._history.get(row) if isinstance(row, Place) else row

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        rows = self._rows.scan(start, stop)
        if not self._earlier:
            return rows

        keys = self._earlier.irange(start, stop, (True, False))
        changed = ((key, row) for key in keys if (row := self.get(key)) is not None)
        unchanged = (row for row in rows if row[0] not in self._earlier)
        return merge(unchanged, changed)


def at_revision(rows: Rows, history: HistoryRows, state: State, request: Range) -> tuple[Rows, int]:
    """Return the rows of a request's range at its revision, and the number of all later changes.

    A single revision can have more previous values than fit in memory. So beyond
    `LARGE_REVISION_BYTES`, a revision's values are loaded from the history only when they are read.
    Apart from such a revision, the size of the history is limited by `history_bytes`.
    """
    start, stop = stored_range(request.key, request.end)
    earlier: dict[bytes, bytes | Place | None] = {}
    later_changes = revision_bytes = 0

    for revision, number, stored, before in records_since(history, state, request.revision + 1):
        later_changes += 1
        if number == 0:
            revision_bytes = 0
        if stored < start or (stop is not None and stored >= stop) or stored in earlier:
            continue

        revision_bytes += len(before or b"")
        stays_in_history = before is not None and revision_bytes > LARGE_REVISION_BYTES
        earlier[stored] = Place(revision, number, stored) if stays_in_history else before

    return _EarlierRows(rows, history, earlier), later_changes
