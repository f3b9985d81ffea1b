"""Reads of the key-value state that bypass the log.

`_ranges.read_range` answers the ranges of logged transactions. Its limits decide which log entries
are rejected, so they must never change. This module has separate code, whose limits in bytes count
only what is returned.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from operator import itemgetter
from typing import Any

from dengine_sm.kv._commands import Compare, Delete, Put, Range, Transaction
from dengine_sm.kv._earlier import at_revision
from dengine_sm.kv._page_counts import PageCounter
from dengine_sm.kv._ranges import SORT_KEYS, check_revision, compare_rows, rows_in
from dengine_sm.kv._results import (
    TOO_LARGE,
    Answer,
    KeyValue,
    RangeAnswer,
    TransactionAnswer,
)
from dengine_sm.kv._state import HEADER, HEADER_BYTES, Refused, State, key_value, stored_key
from dengine_sm.storage._deadlines import NEVER
from dengine_sm.storage._rows import Rows

_OVERHEAD_BYTES = 128
"""The rough number of bytes that an entry takes beside its key and value."""
_MOST_ROWS = 1 << 20
"""A transaction that has examined more rows than this is refused at its next read."""


def _rows_at(rows: Rows, state: State, request: Range) -> Rows:
    """Return the rows of a request's range, as they were at its revision."""
    check_revision(request.revision, state)
    if 0 < request.revision < state.revision:
        return at_revision(rows, rows, state, request)[0]
    return rows


def _size(entry: KeyValue) -> int:
    return len(entry.key) + len(entry.value)


def select(
    rows: Rows, state: State, request: Range, max_bytes: int, counter: PageCounter
) -> RangeAnswer:
    """Answer a `Range`. If the entries exceed `max_bytes`, return none, and set `more`."""
    if request.count_only:
        scan = rows_in(_rows_at(rows, state, request), request.key, request.end)
        return RangeAnswer(state.revision, sum(1 for _ in scan), False, ())
    if request.sort_target == "key" and request.sort_order != "descend":
        return _select_in_key_order(rows, state, request, max_bytes, counter)
    return _select_sorted(rows, state, request, max_bytes)


def _select_in_key_order(
    rows: Rows, state: State, request: Range, max_bytes: int, counter: PageCounter
) -> RangeAnswer:
    """Answer a `Range` in ascending key order, which needs no sorting.

    The answer counts all keys of the range, also those beyond the limit. They are scanned for that
    only if `counter` does not know the count from an earlier page.
    """
    scan = iter(rows_in(_rows_at(rows, state, request), request.key, request.end))
    passes = _filter_of(request)
    row_end = HEADER_BYTES if request.keys_only else None

    entries: list[KeyValue] = []
    first = b""
    page_rows = 0
    for stored, row in scan:
        first = first or stored
        page_rows += 1
        if passes is not None and not passes((stored, row)):
            continue

        entries.append(key_value(stored, row[:row_end]))
        max_bytes -= _size(entries[-1])
        if max_bytes < 0:
            return RangeAnswer(state.revision, 0, True, ())
        if len(entries) == request.limit:
            break

    following = next(scan, None)
    if following is None:
        return RangeAnswer(state.revision, page_rows, False, tuple(entries))

    # With a filter, `more` tells whether any later row passes it.
    scanned = page_rows
    for later_row in chain([following], scan):
        scanned += 1
        if passes is None or passes(later_row):
            break
    else:
        return RangeAnswer(state.revision, scanned, False, tuple(entries))

    can_count = counter.can_count(rows, state, request)
    count = counter.recall(rows, state, request, first) if can_count else None
    if count is None:
        count = scanned + sum(1 for _ in scan)
    if can_count:
        counter.note(state, request, stored, following[0], count - page_rows)
    return RangeAnswer(state.revision, count, True, tuple(entries))


def _select_sorted(rows: Rows, state: State, request: Range, max_bytes: int) -> RangeAnswer:
    rows = _rows_at(rows, state, request)
    count = 0

    def scan() -> Iterator[tuple[bytes, bytes]]:
        nonlocal count
        for row in rows_in(rows, request.key, request.end):
            count += 1
            yield row

    counted_rows = scan()
    limit = min(request.limit or NEVER, 1 << 62)
    row_end = HEADER_BYTES if request.keys_only else None
    entries: list[KeyValue] = []
    more = False
    for stored, row in _sorted(rows, counted_rows, request, limit + 1):
        if more := len(entries) == limit:
            break
        entries.append(key_value(stored, row[:row_end]))
        max_bytes -= _size(entries[-1])
        if max_bytes < 0:
            return RangeAnswer(state.revision, 0, True, ())

    for _ in counted_rows:  # the count includes the rows beyond the limit
        pass

    return RangeAnswer(state.revision, count, more, tuple(entries))


def _filter_of(request: Range) -> Callable[[tuple[bytes, bytes]], bool] | None:
    """Return a function that tests a row against a request's bounds on revisions, if it has any."""
    mod = request.min_mod_revision, request.max_mod_revision or NEVER
    create = request.min_create_revision, request.max_create_revision or NEVER
    if mod == create == (0, NEVER):
        return None

    def passes(row: tuple[bytes, bytes]) -> bool:
        revision, age, _, _ = HEADER.unpack_from(row[1])
        return bool(mod[0] <= revision <= mod[1] and create[0] <= revision - age <= create[1])

    return passes


def _sorted(
    rows: Rows, found: Iterable[tuple[bytes, bytes]], request: Range, most: int
) -> Iterable[tuple[bytes, bytes]]:
    """Filter and sort the rows `found` as a `Range` request asks.

    The caller needs only the first `most` rows of the result, so later rows may be left out.
    """
    if passes := _filter_of(request):
        found = filter(passes, found)
    elif request.sort_order == "none":
        found = islice(found, most)  # etcd applies the limit before it sorts in this case

    # Only keys are sorted, so that values which the limit drops take no memory.
    is_descending = request.sort_order == "descend"
    rank = SORT_KEYS[request.sort_target]
    ranked = ((rank(key_value(stored, row)), stored) for stored, row in found)
    take_first = heapq.nlargest if is_descending else heapq.nsmallest
    if request.limit:
        chosen = take_first(most, ranked, key=itemgetter(0))
    else:
        chosen = sorted(ranked, key=itemgetter(0), reverse=is_descending)
    return ((stored, rows.get(stored) or b"") for _, stored in chosen)


def range_page(
    rows: Rows, state: State, request: Range, max_bytes: int, counter: PageCounter
) -> RangeAnswer:
    """Return about `max_bytes` of a range's first entries, in key order.

    The answer's `count` is the number of returned entries, and not that of the whole range.
    """
    row_end = HEADER_BYTES if request.keys_only else None
    entries: list[KeyValue] = []
    for stored, row in rows_in(_rows_at(rows, state, request), request.key, request.end):
        if entries and (max_bytes <= 0 or len(entries) == request.limit):
            break
        entries.append(key_value(stored, row[:row_end]))
        max_bytes -= _OVERHEAD_BYTES + _size(entries[-1])
    else:
        return RangeAnswer(state.revision, len(entries), False, tuple(entries))

    # If the count of this range is known, note the count of its rest. `RangeStream` needs that
    # count when it reaches its limit, because it reports how many keys the whole range has.
    if counter.can_count(rows, state, request):
        count = counter.recall(rows, state, request, stored_key(entries[0].key))
        if count is not None:
            last = stored_key(entries[-1].key)
            counter.note(state, request, last, stored, count - len(entries))
    return RangeAnswer(state.revision, len(entries), True, tuple(entries))


def operations_in(transaction: Transaction) -> Iterator[Put | Delete | Range]:
    """Yield the operations of both branches, and those of nested transactions."""
    for operation in (*transaction.success, *transaction.failure):
        if isinstance(operation, Transaction):
            yield from operations_in(operation)
        else:
            yield operation


def read_transaction(
    rows_for: Callable[[int], Rows],
    state: State,
    transaction: Transaction,
    max_bytes: int,
    counter: PageCounter,
) -> TransactionAnswer:
    """Answer a transaction that has only comparisons and ranges.

    Args:
        rows_for: returns the rows from which to read a revision; 0 is the newest.
        state: the bookkeeping that belongs to the rows.
        transaction: what to read.
        max_bytes: the limit for all keys and values in the answer.
        counter: knows the counts of ranges that continue an earlier page.

    Raises:
        Refused: a revision cannot be read, or the transaction reads or returns too much.
    """
    rows_read = 0

    def holds(compare: Compare) -> bool:
        nonlocal rows_read
        if rows_read > _MOST_ROWS:
            raise Refused(TOO_LARGE)
        is_true, count = compare_rows(rows_for(0), compare)
        rows_read += count
        return is_true

    def read(request: Any) -> Answer:
        nonlocal rows_read, max_bytes
        if isinstance(request, Transaction):
            return transact(request)
        if rows_read > _MOST_ROWS:
            raise Refused(TOO_LARGE)
        answer = select(rows_for(request.revision), state, request, max_bytes, counter)
        if answer.more and not answer.entries:
            raise Refused(TOO_LARGE)
        rows_read += answer.count + state.revision - (request.revision or state.revision)
        max_bytes -= sum(map(_size, answer.entries))
        return answer

    def transact(one: Transaction) -> TransactionAnswer:
        succeeded = all(map(holds, one.compares))
        answers = tuple(map(read, one.success if succeeded else one.failure))
        return TransactionAnswer(state.revision, succeeded, answers)

    return transact(transaction)
