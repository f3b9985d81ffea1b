"""Converts the records of the history to events, for watches."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice

from dengine_sm.kv._history import Record, records_since
from dengine_sm.kv._results import COMPACTED, Event
from dengine_sm.kv._state import (
    HEADER,
    Refused,
    State,
    key_value,
    stored_key,
    user_key,
)
from dengine_sm.storage._rows import Rows

_OVERHEAD_BYTES = 128
"""The rough number of bytes that an event takes beside its key and values."""
_FEW_RECORDS = 1000


def read_events(rows: Rows, state: State, revision: int, key: bytes, end: bytes) -> list[Event]:
    """Return what changed in a range at a revision and later, in order.

    Raises:
        Refused: the history does not reach back so far.
    """
    return latest_events(rows, [*in_range(kept_records(rows, state, revision), key, end)])


def kept_records(rows: Rows, state: State, revision: int) -> Iterator[Record]:
    """Return the history's records from a revision on; the revision 0 means all that are kept.

    Raise `Refused` if that revision has been compacted.
    """
    if revision and revision < state.compacted:
        raise Refused(COMPACTED)
    return records_since(rows, max(revision, state.compacted))


def in_range(records: Iterable[Record], key: bytes, end: bytes) -> Iterator[Record]:
    """Return the records of a range; `end` is as in `Range`."""
    start = stored_key(key)
    stop = None if end == b"\0" else stored_key(end) if end else start + b"\0"
    return (one for one in records if start <= one[1] and (stop is None or one[1] < stop))


def latest_events(rows: Rows, records: list[Record]) -> list[Event]:
    """Return history records as events; the records must include each key's latest change."""
    keys = dict.fromkeys(stored for _, stored, _ in records)
    return events_of(records, {stored: rows.get(stored) for stored in keys})


def events_of(records: list[Record], later: dict[bytes, bytes | None]) -> list[Event]:
    """Convert history records to events, which have each key's row before and after the change.

    A record has only the row from before its change. So the caller passes `later`, which maps each
    key to its row after the last of the records. This function modifies `later`.
    """
    events = []
    for changed_at, stored, before in reversed(records):
        after, later[stored] = later[stored], before
        events.append(
            Event(
                changed_at,
                user_key(stored),
                None if after is None else key_value(stored, after),
                None if before is None else key_value(stored, before),
            )
        )
    events.reverse()
    return events


def few_events(
    rows: Rows, state: State, revision: int, key: bytes, end: bytes
) -> list[Event] | None:
    """Return a range's changes from a revision on; None if the store has over 1,000 since then."""
    records = [*islice(kept_records(rows, state, revision), _FEW_RECORDS + 1)]
    if len(records) > _FEW_RECORDS:
        return None
    return latest_events(rows, [*in_range(records, key, end)])


def events_page(
    rows: Rows, state: State, revision: int, key: bytes, end: bytes, max_bytes: int
) -> tuple[int, list[Event]]:
    """Return the last revision read, and about `max_bytes` of changes, in whole revisions.

    Raises:
        Refused: the history does not reach back so far.
    """
    records = in_range(kept_records(rows, state, revision), key, end)
    page: list[Record] = []
    after: dict[bytes, bytes | None] = {}
    for record in records:
        changed_at, stored, before = record
        if page and max_bytes <= 0 and changed_at > page[-1][0]:
            break
        page.append(record)
        if stored not in after:
            after[stored] = rows.get(stored)
        max_bytes -= _OVERHEAD_BYTES + len(stored) + len(before or b"") + len(after[stored] or b"")
    else:
        return state.revision, events_of(page, after)
    # If a key changed again after the page, its next record has the row that the page left.
    open_keys = {
        one for one, row in after.items() if not row or HEADER.unpack_from(row)[0] >= changed_at
    }
    following: Record | None = record
    while open_keys and following:
        _, stored, before = following
        if stored in open_keys:
            open_keys.remove(stored)
            after[stored] = before
        following = next(records, None)
    return changed_at - 1, events_of(page, after)
