"""Converts the records of the history to events, for watches.

A *record* has the row that a key had before one change. A *page* is the events that one read
returns. An event is *abridged* if its previous value was left out to save memory.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TypeAlias

import attrs

from dengine_sm.kv._history import (
    LARGE_REVISION_BYTES,
    NumberedRecord,
    Place,
    PreviousRows,
    records_since,
)
from dengine_sm.kv._results import COMPACTED, Event
from dengine_sm.kv._state import (
    HEADER_BYTES,
    Refused,
    State,
    key_value,
    revision_in,
    stored_range,
    user_key,
)
from dengine_sm.storage._rows import Rows

_OVERHEAD_BYTES = 128
"""The rough number of bytes that an event takes beside its key and values."""
_FEW_RECORDS = 1000


@attrs.frozen
class AbridgedEvent(Event):
    """An event of a large revision, whose `previous` lacks its value; see `completed`."""

    place: Place
    """Where the history has the whole previous row."""
    row_bytes: int
    """The size of the whole previous row."""


ReadPrevious: TypeAlias = Callable[[AbridgedEvent], bytes]
"""A function that returns the whole previous row of an event."""


def size_of(event: Event) -> int:
    """Return the rough size of an event with both its values, even if it is abridged."""
    size_bytes = _OVERHEAD_BYTES + len(event.key)
    for version in (event.entry, event.previous):
        if version is not None:
            size_bytes += len(version.value)
    return size_bytes + event.row_bytes if isinstance(event, AbridgedEvent) else size_bytes


@attrs.define
class _Change:
    """One change of a key, with the key's rows from before and after it; None for an absent key."""

    revision: int
    stored: bytes
    before: bytes | None
    after: bytes | None = None
    place: Place | None = None
    """Where the history has the whole previous row, if `before` is only its header."""
    row_bytes: int = 0
    """The size of the row at `place`."""

    def size_bytes(self) -> int:
        return _OVERHEAD_BYTES + len(self.stored) + len(self.before or b"") + len(self.after or b"")

    def event(self) -> Event:
        key = user_key(self.stored)
        entry = None if self.after is None else key_value(self.stored, self.after)
        previous = None if self.before is None else key_value(self.stored, self.before)
        if self.place is None:
            return Event(self.revision, key, entry, previous)
        return AbridgedEvent(self.revision, key, entry, previous, self.place, self.row_bytes)


class _Page:
    """Collects the changes of whole revisions, until they have about `max_bytes`.

    A record has only the row from before its change. The row after the change is in the key's next
    record, or else is the present row. So the page may have to read records beyond its own end.
    """

    def __init__(self, rows: Rows, max_bytes: int, *, abridges: bool) -> None:
        self.last_revision: int | None = None
        """The revision with which the page ends; None while it takes more changes."""
        self._rows = rows
        self._max_bytes = max_bytes
        self._most_bytes = max_bytes + LARGE_REVISION_BYTES
        """Only a page of one revision may exceed this size."""
        self._abridges = abridges

        self._changes: list[_Change] = []
        self._size_bytes = 0
        self._latest: dict[bytes, _Change] = {}
        """Each key's last change in the page, until the key's next record is read."""
        self._open: set[bytes] = set()
        """The keys of `_latest` whose row after the change may be in a later record.

        That is so if the key is absent now, or if a later revision has written it.
        """

    def read(self, records: Iterable[NumberedRecord]) -> list[Event]:
        """Read as many records as the page needs, and return its events."""
        for record in records:
            revision, _, stored, before = record
            is_repeated = self._settle(stored, before)

            if self.last_revision is None:
                if self._is_full_before(revision):
                    self.last_revision = revision - 1
                else:
                    self._add(record, may_abridge=self._abridges and not is_repeated)

            if self._size_bytes > self._most_bytes:
                self._shorten()
            if self.last_revision is not None and not self._open:
                break

        return [change.event() for change in self._changes]

    def _is_full_before(self, revision: int) -> bool:
        if self._size_bytes < self._max_bytes or not self._changes:
            return False
        return revision > self._changes[-1].revision

    def _settle(self, stored: bytes, row: bytes | None) -> bool:
        """Set `row` as the row after a key's last change in the page.

        `row` is the previous row in the key's next record. Return False, and do nothing, if no
        change of this key is waiting for that record.
        """
        change = self._latest.pop(stored, None)
        if change is None:
            return False

        self._size_bytes += len(row or b"") - len(change.after or b"")
        change.after = row
        self._open.discard(stored)
        return True

    def _add(self, record: NumberedRecord, *, may_abridge: bool) -> None:
        revision, number, stored, before = record
        change = _Change(revision, stored, before)
        if may_abridge and before is not None and self._size_bytes > self._most_bytes:
            change.before = before[:HEADER_BYTES]
            change.place = Place(revision, number, stored)
            change.row_bytes = len(before)

        present = self._rows.get(stored)
        if present is not None and revision_in(present) <= revision:
            change.after = present
        else:
            self._open.add(stored)

        self._latest[stored] = change
        self._changes.append(change)
        self._size_bytes += change.size_bytes()

    def _shorten(self) -> None:
        """End the page earlier, by dropping revisions until it is small enough or has only one."""
        changes = self._changes
        while self._size_bytes > self._most_bytes and changes[-1].revision > changes[0].revision:
            self.last_revision = changes[-1].revision - 1
            while changes[-1].revision > self.last_revision:
                change = changes.pop()
                self._size_bytes -= change.size_bytes()
                self._latest.pop(change.stored, None)
                self._open.discard(change.stored)


def _kept_records(rows: Rows, state: State, revision: int) -> Iterator[NumberedRecord]:
    """Return the history's records from a revision on; the revision 0 means all that are kept."""
    if revision:
        _require_kept(state, revision)
    return records_since(rows, state, max(revision, state.compacted))


def _require_kept(state: State, revision: int) -> None:
    if revision < state.compacted:
        raise Refused(COMPACTED)


def _in_range(
    records: Iterable[NumberedRecord], key: bytes, end: bytes
) -> Iterator[NumberedRecord]:
    start, stop = stored_range(key, end)
    return (
        record for record in records if start <= record[2] and (stop is None or record[2] < stop)
    )


def events_page(
    rows: Rows,
    state: State,
    revision: int,
    key: bytes,
    end: bytes,
    max_bytes: int,
    *,
    abridges: bool = False,
) -> tuple[int, list[Event]]:
    """Return the last revision read, and about `max_bytes` of a range's changes from `revision` on.

    Revisions are never split. With `abridges`, the later changes of a revision that is far too
    large are `AbridgedEvent`s, so the page needs memory for their keys, but not for their values.
    Such a page has no other revision.

    Raises:
        Refused: the history does not reach back so far.
    """
    page = _Page(rows, max_bytes, abridges=abridges)
    events = page.read(_in_range(_kept_records(rows, state, revision), key, end))
    return state.revision if page.last_revision is None else page.last_revision, events


def few_events(
    rows: Rows, state: State, revision: int, key: bytes, end: bytes
) -> list[Event] | None:
    """Return a range's changes from a revision on, or None if they would be slow to read.

    The result is None if the whole store has had more than `_FEW_RECORDS` changes since then, or if
    the values to read exceed about `LARGE_REVISION_BYTES`.

    Raises:
        Refused: the history does not reach back so far.
    """
    records: list[NumberedRecord] = []
    size_bytes = 0
    for record in _kept_records(rows, state, revision):
        records.append(record)
        size_bytes += len(record[3] or b"")
        if len(records) > _FEW_RECORDS or size_bytes > LARGE_REVISION_BYTES:
            return None

    page = _Page(rows, LARGE_REVISION_BYTES, abridges=False)
    events = page.read(_in_range(records, key, end))
    return events if page.last_revision is None else None


def history_reader(rows: Rows, state: State, revision: int) -> ReadPrevious:
    """Return a function that reads the previous rows of a revision from the history.

    Raises:
        Refused: the history no longer has that revision.
    """
    _require_kept(state, revision)
    history = PreviousRows(rows)
    return lambda event: history.get(event.place)


def completed(events: Sequence[Event], read: ReadPrevious, max_bytes: int) -> list[Event]:
    """Restore the previous values of one revision's abridged events, by calling `read`.

    Once about `max_bytes` of values are restored, the remaining events are left out of the result.
    So none of the returned events is abridged.
    """
    whole: list[Event] = []

    for event in events:
        if not isinstance(event, AbridgedEvent):
            whole.append(event)
            continue

        row = read(event)
        previous = key_value(event.place.stored, row)
        whole.append(Event(event.revision, event.key, event.entry, previous))
        max_bytes -= len(row)
        if max_bytes <= 0:
            break

    return whole
