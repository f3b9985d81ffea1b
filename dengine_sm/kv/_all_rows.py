"""Lists all rows of a key-value state, for a snapshot or a check, and counts them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from dengine_sm.errors import CorruptionError
from dengine_sm.kv._history import HistoryRow, records_since
from dengine_sm.kv._state import (
    AFTER_HISTORY,
    ATTACHED,
    DUE,
    HISTORY,
    LEASE,
    USER,
    State,
)
from dengine_sm.storage._rows import STATE, Rows

_LEASE_FIELD = slice(24, 32)
_NO_LEASE = bytes(8)


def _history_rows(rows: Rows, state: State) -> Iterator[tuple[bytes, bytes]]:
    """Yield the retained history, regrouped into rows that are the same on every replica."""
    history = HistoryRow()
    revisions = 0
    for changed_at, number, stored, before in records_since(rows, state, state.compacted):
        revisions += not number
        if history.add(changed_at, number, stored, before):
            yield history.take_row()
    if history.revisions:
        yield history.take_row()
    # The first change makes revision 2.
    _expect_count("revisions", state.revision + 1 - max(state.compacted, 2), revisions)


def _all_rows(rows: Rows, state: State) -> Iterator[tuple[bytes, bytes]]:
    yield from rows.scan(b"", HISTORY)
    yield from _history_rows(rows, state)
    yield from rows.scan(AFTER_HISTORY, None)


def complete_rows(rows: Rows) -> Iterator[tuple[bytes, bytes]]:
    """Yield all rows in key order; the history is regrouped, so equal states give equal rows.

    Raises:
        CorruptionError: rows are missing or repeated; known only at the end.
    """
    state = State.unpack(rows.get(STATE))
    kinds: Counter[bytes] = Counter()
    latest, keys, leased = b"", 0, 0
    for key, row in _all_rows(rows, state):
        if key <= latest:
            raise CorruptionError(f"the row {key!r:.80} is out of order")
        latest = key
        if key < USER:
            kinds[key[:2]] += 1
        else:
            keys += 1
            leased += row[_LEASE_FIELD] != _NO_LEASE
        yield key, row
    _expect_count("keys", state.keys, keys)
    _expect_count("leases", state.leases, kinds[LEASE])
    _expect_count("deadlines", state.leases, kinds[DUE])
    _expect_count("keys attached to leases", leased, kinds[ATTACHED])


def _expect_count(what: str, expected: int, observed: int) -> None:
    if expected != observed:
        raise CorruptionError(f"the state should have {expected} {what}, a scan finds {observed}")
