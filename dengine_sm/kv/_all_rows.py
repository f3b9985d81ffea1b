"""Lists all rows of a key-value state, for a snapshot or a check, and counts them."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator
from itertools import chain
from operator import itemgetter, ne

from dengine_sm._base.codec import encode
from dengine_sm.errors import CorruptionError
from dengine_sm.kv._history import columns_since, history_key, packable
from dengine_sm.kv._state import (
    AFTER_HISTORY,
    ATTACHED,
    DUE,
    HISTORY,
    LEASE,
    USER,
    State,
)
from dengine_sm.storage._rows import STATE, Block, Rows, blocks_of, in_order, scan_all

_lease_field = itemgetter(slice(24, 32))
_NO_LEASE = bytes(8)


def _history_rows(rows: Rows, state: State) -> Iterator[tuple[bytes, bytes]]:
    """Yield the retained history, regrouped into rows that are the same on every replica."""
    count = 0
    latest = number = 0
    for revisions, keys, before in columns_since(rows, state, state.compacted):
        count += sum(map(ne, revisions, [latest, *revisions]))

        # The key of a history row has the revision of its last record, and that record's number
        # within the revision. If the revision began in an earlier row, the numbering continues.
        earlier = number + 1 if revisions[-1] == latest else 0
        latest = revisions[-1]
        number = earlier + len(revisions) - bisect_left(revisions, latest) - 1
        yield history_key(latest, number), encode(packable(revisions, keys, before))

    # A new store is at revision 1, so the history begins with revision 2 at the earliest.
    _expect_count("revisions", state.revision + 1 - max(state.compacted, 2), count)


def _all_rows(rows: Rows, state: State) -> Iterator[Iterator[tuple[bytes, bytes]]]:
    """Yield three scans in turn: the rows before the history, the history, and the rows after it.

    Each scan is created only when the caller asks for it.
    """
    yield scan_all(rows, b"", HISTORY)
    yield _history_rows(rows, state)
    yield scan_all(rows, AFTER_HISTORY, None)


def complete_rows(rows: Rows) -> Iterator[Block]:
    """Yield all rows in key order, in blocks; equal states give equal blocks.

    Raises:
        CorruptionError: rows are missing or repeated, which is known only at the end.
    """
    state = State.unpack(rows.get(STATE))
    kinds: Counter[bytes] = Counter()
    count = leased = 0

    for keys, values in in_order(blocks_of(chain.from_iterable(_all_rows(rows, state)))):
        first_user_row = bisect_left(keys, USER)
        kinds.update(key[:2] for key in keys[:first_user_row])
        leases = [*map(_lease_field, values[first_user_row:])]
        count += len(leases)
        leased += len(leases) - leases.count(_NO_LEASE)
        yield keys, values

    _expect_count("keys", state.keys, count)
    _expect_count("leases", state.leases, kinds[LEASE])
    _expect_count("deadlines", state.leases, kinds[DUE])
    _expect_count("keys attached to leases", leased, kinds[ATTACHED])


def _expect_count(what: str, expected: int, observed: int) -> None:
    if expected != observed:
        raise CorruptionError(f"the state should have {expected} {what}, a scan finds {observed}")
