"""The history of the key-value state: the row that each changed key had before its change.

Each change makes one *record*, and one row of the history holds many records.

A large chunk stores rows of the history before it writes its keys and the bookkeeping row `STATE`;
see `_chunk_history.py`. So every reader ignores the history above the revision in `STATE`.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from itertools import chain, islice
from typing import Any, NamedTuple, Protocol, TypeAlias

from dengine_sm._base.codec import decode_prefix, encode
from dengine_sm.errors import CorruptionError
from dengine_sm.kv._state import (
    AFTER_HISTORY,
    HISTORY,
    State,
    revision_in,
)

HISTORY_ROW_BYTES = 1 << 20
_HISTORY_ROW_RECORDS = 1024
LARGE_REVISION_BYTES = 16 << 20
"""The most bytes of one revision's previous values that a reader loads before it needs them.

The other values stay in the history, and the reader keeps only a `Place` for each.
"""

Record: TypeAlias = tuple[int, bytes, bytes | None]
"""A record of the history: the revision, the stored key, and the key's previous row or None."""

NumberedRecord: TypeAlias = tuple[int, int, bytes, bytes | None]
"""A `Record` that has its number within the revision, from 0 on, as its second item."""

Columns: TypeAlias = tuple[list[int], list[bytes], list[bytes | None]]
"""The revisions, the stored keys and the previous rows of one or more records."""

Pack: TypeAlias = Callable[[Any], Any]
"""A function that makes a row of the history from its columns."""


class HistoryRows(Protocol):
    """Reads rows of the history, from a view or from a chunk that is being executed."""

    def scan(self, start: bytes, stop: bytes, /) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows with `start <= key < stop`, in key order."""
        ...


def history_key(revision: int, number: int = 0) -> bytes:
    """Return the key of the history row that ends with the given record.

    `number` is the position of that record among the changes of its revision, from 0 on.
    """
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
        copy.revisions = [*self.revisions]
        copy._keys = [*self._keys]
        copy._before = [*self._before]
        copy._number = self._number
        copy._bytes = self._bytes
        return copy

    def add(self, revision: int, number: int, stored: bytes, row: bytes | None) -> bool:
        """Add a record, and tell whether the row is full."""
        self.revisions.append(revision)
        self._keys.append(stored)
        self._before.append(row)
        self._number = number
        self._bytes += len(stored) + len(row or b"")
        return self._bytes >= HISTORY_ROW_BYTES or len(self._keys) >= _HISTORY_ROW_RECORDS

    def add_many(
        self, revisions: list[int], keys: list[bytes], rows: list[bytes | None], size_bytes: int
    ) -> bool:
        """Add a record for each key, and tell whether the row is full.

        Each record must be the only change of its revision. `size_bytes` is the size of all keys
        and rows.
        """
        self.revisions += revisions
        self._keys += keys
        self._before += rows
        self._number = 0
        self._bytes += size_bytes
        return self._bytes >= HISTORY_ROW_BYTES or len(self._keys) >= _HISTORY_ROW_RECORDS

    def take_row(self) -> tuple[bytes, Any]:
        """Return the key and the value of the collected row, and begin an empty one."""
        key = history_key(self.revisions[-1], self._number)
        row = self._pack(packable(self.revisions, self._keys, self._before))
        self.__init__(self._pack)  # type: ignore[misc]  # begins anew
        return key, row


def packable(revisions: list[int], keys: list[bytes], before: list[bytes | None]) -> object:
    """Return the columns of some records in the form that is stored; see `HistoryRow`."""
    first = revisions[0]
    are_consecutive = revisions[-1] + 1 - first == len(keys)  # no revision is without a record
    return (
        first if are_consecutive else tuple(revisions),
        tuple(keys),
        tuple(before) if any(before) else None,
    )


def _records_in(row: Any, revision: int) -> Iterator[Record]:
    """Return the records of one row, from a revision on."""
    revisions, keys, before = row if type(row) is tuple else decode_prefix(row)
    if type(revisions) is int:
        revisions = range(revisions, revisions + len(keys))
    before = before or [None] * len(keys)

    first = bisect_left(revisions, revision)
    return zip(revisions[first:], keys[first:], before[first:], strict=True)


def _stored_records(rows: HistoryRows, state: State, revision: int) -> Iterator[Record]:
    if revision > state.revision:
        return iter(())

    history_rows = rows.scan(history_key(max(revision, 0)), history_key(state.revision + 1))
    return chain.from_iterable(_records_in(row, revision) for _, row in history_rows)


def records_since(rows: HistoryRows, state: State, revision: int) -> Iterator[NumberedRecord]:
    """Yield what changed from a revision on, up to that of `state`, in order."""
    latest = number = 0
    for changed_at, stored, before in _stored_records(rows, state, revision):
        number = number + 1 if changed_at == latest else 0
        latest = changed_at
        yield changed_at, number, stored, before


def columns_since(rows: HistoryRows, state: State, revision: int) -> Iterator[Columns]:
    """Yield the records from a revision on, in groups that each make one row of the history.

    A group ends at the same limits at which `HistoryRow.add` reports a full row.
    """
    records = _stored_records(rows, state, revision)
    while True:
        revisions: list[int] = []
        keys: list[bytes] = []
        previous: list[bytes | None] = []
        size = 0
        for changed_at, stored, before in islice(records, _HISTORY_ROW_RECORDS):
            revisions.append(changed_at)
            keys.append(stored)
            previous.append(before)
            size += len(stored) + len(before or b"")
            if size >= HISTORY_ROW_BYTES:
                break

        if not keys:
            return
        yield revisions, keys, previous


def keys_written_ahead(rows: HistoryRows, state: State) -> list[bytes]:
    """Return the keys of the history's rows whose chunk has never been applied."""
    return [key for key, _ in rows.scan(history_key(state.revision + 1), AFTER_HISTORY)]


class Place(NamedTuple):
    """Identifies a key's first record in a revision, however the history is divided into rows."""

    revision: int
    number: int
    stored: bytes


class PreviousRows:
    """Reads single previous rows from the history, for a reader that has kept only their `Place`s.

    For each revision, only the history row that was read last is cached. So the places of one
    revision are best read in order, but those of several revisions may alternate.
    """

    def __init__(self, rows: HistoryRows) -> None:
        self._rows = rows
        self._read: dict[int, dict[bytes, bytes]] = {}

    def get(self, place: Place) -> bytes:
        """Return the row that a key had before the change at `place`; the key must have existed."""
        if place.stored not in self._read.get(place.revision, ()):
            self._read[place.revision] = self._rows_near(place)

        before = self._read[place.revision].get(place.stored)
        if before is None:
            raise CorruptionError(f"the history lacks a change of revision {place.revision}")
        return before

    def _rows_near(self, place: Place) -> dict[bytes, bytes]:
        """Read the history row that has the record at `place`, and return its previous rows by key.

        Only the records of the same revision as `place` are included.
        """
        history_rows = self._rows.scan(history_key(place.revision, place.number), AFTER_HISTORY)
        return {
            stored: before
            for _, row in islice(history_rows, 1)
            for revision, stored, before in _records_in(row, place.revision)
            # A transaction can change a key twice, and a `Place` names only the first record.
            if revision == place.revision and before is not None and revision_in(before) < revision
        }
