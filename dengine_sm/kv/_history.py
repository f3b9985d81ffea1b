"""The history of the key-value state: the row that each changed key had before its change."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from typing import Any, Protocol, TypeAlias

from dengine_sm._base.codec import decode_prefix, encode
from dengine_sm.kv._state import (
    AFTER_HISTORY,
    HISTORY,
)
from dengine_sm.storage._overlay import Patched
from dengine_sm.storage._rows import Rows

HISTORY_ROW_BYTES = 1 << 20
_HISTORY_ROW_RECORDS = 1024

Record: TypeAlias = tuple[int, bytes, bytes | None]
"""A record of the history: the revision, the stored key, and the key's previous row or None."""

Pack: TypeAlias = Callable[[Any], Any]
"""A function that makes a row of the history from its columns."""


class HistoryRows(Protocol):
    """Reads rows of the history, from a view or from a chunk that is being executed."""

    def scan(self, start: bytes, stop: bytes, /) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows with `start <= key < stop`, in key order."""
        ...


def history_key(revision: int, number: int = 0) -> bytes:
    """Return the key of a history row: its last record's revision, and number in that revision."""
    return HISTORY + revision.to_bytes(8, "big") + number.to_bytes(4, "big")


class HistoryRow:
    """Collects records of the history, and stores them in one row as three columns.

    The columns are the revisions, the keys and the previous rows. Consecutive revisions are stored
    as only the first one. If all keys are new, the previous rows are stored as a single None.

    Args:
        pack: makes the row from the columns; the memory engine keeps them as they are.
    """

    def __init__(self, pack: Pack = encode) -> None:
        self._pack = pack
        self.revisions: list[int] = []
        self._keys: list[bytes] = []
        self._before: list[bytes | None] = []
        self._number = 0
        self._bytes = 0

    def copy(self) -> HistoryRow:
        """Return a copy to which records can be added without affecting this object."""
        copy = HistoryRow(self._pack)
        copy.revisions, copy._keys, copy._before = [*self.revisions], [*self._keys], [*self._before]
        copy._number, copy._bytes = self._number, self._bytes
        return copy

    def add(self, revision: int, number: int, stored: bytes, row: bytes | None) -> bool:
        """Add a record, and tell whether the row is full."""
        self.revisions.append(revision)
        self._keys.append(stored)
        self._before.append(row)
        self._number = number
        self._bytes += len(stored) + len(row or b"")
        return self._bytes >= HISTORY_ROW_BYTES or len(self._keys) >= _HISTORY_ROW_RECORDS

    def add_many(self, revisions: list[int], keys: list[bytes], rows: list[bytes | None]) -> bool:
        """Add one history record for each key; return True if it is time to call `take_row`.

        Each record must be the only change of its revision. Only the number of records counts
        towards a full row here, so the caller has to make sure that they are small.
        """
        self.revisions += revisions
        self._keys += keys
        self._before += rows
        self._number = 0
        return len(self._keys) >= _HISTORY_ROW_RECORDS

    def take_row(self) -> tuple[bytes, Any]:
        """Return the key and the value of the collected row, and begin an empty one."""
        key = history_key(self.revisions[-1], self._number)
        first, last = self.revisions[0], self.revisions[-1]  # no revision is without a record
        revisions = first if last + 1 - first == len(self._keys) else tuple(self.revisions)
        before = tuple(self._before) if any(self._before) else None
        row = self._pack((revisions, tuple(self._keys), before))
        self.__init__(self._pack)  # type: ignore[misc]  # begins anew
        return key, row


def records_since(rows: HistoryRows, revision: int) -> Iterator[Record]:
    """Yield what changed at a revision and later, in order."""
    row: Any
    for _, row in rows.scan(history_key(max(revision, 0)), AFTER_HISTORY):
        revisions, keys, before = row if type(row) is tuple else decode_prefix(row)
        if type(revisions) is int:
            revisions = range(revisions, revisions + len(keys))
        before = before or [None] * len(keys)
        first = bisect_left(revisions, revision)
        yield from zip(revisions[first:], keys[first:], before[first:], strict=True)


def at_revision(rows: Rows, history: HistoryRows, revision: int) -> tuple[Rows, int]:
    """Return the rows as they were at a revision, and the number of changes since then."""
    before: dict[bytes, bytes | None] = {}
    later = 0
    for _, stored, row in records_since(history, revision + 1):
        before.setdefault(stored, row)
        later += 1
    return Patched(rows, before), later
