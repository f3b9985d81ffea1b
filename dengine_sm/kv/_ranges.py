"""Reads ranges of keys and compares them, as a logged transaction does."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from operator import attrgetter, eq, gt, lt, ne
from typing import Any

import attrs

from dengine_sm.kv._commands import Compare, Range
from dengine_sm.kv._earlier import at_revision
from dengine_sm.kv._history import HistoryRows
from dengine_sm.kv._results import COMPACTED, FUTURE_REVISION, KeyValue, RangeAnswer
from dengine_sm.kv._state import (
    HEADER_BYTES,
    Refused,
    State,
    key_value,
    stored_range,
)
from dengine_sm.storage._deadlines import NEVER
from dengine_sm.storage._rows import Rows


def rows_in(rows: Rows, key: bytes, end: bytes) -> Iterable[tuple[bytes, bytes]]:
    """Return the stored keys and rows of the clients' keys in a range; `end` is as in `Range`."""
    start, stop = stored_range(key, end)
    if not end:
        row = rows.get(start)
        return () if row is None else ((start, row),)
    return () if stop is not None and stop <= start else rows.scan(start, stop)


def check_revision(revision: int, state: State) -> None:
    """Refuse a revision that cannot be read; 0 is the newest."""
    if revision > state.revision:
        raise Refused(FUTURE_REVISION)
    if revision and revision < state.compacted:
        raise Refused(COMPACTED)


def read_range(
    rows: Rows, history: HistoryRows, state: State, request: Range, max_bytes: int
) -> tuple[RangeAnswer, int, int]:
    """Answer a `Range` inside a committed transaction, with etcd's rules for limits and sorting.

    Returns:
        Three values. The first is the answer. The second is `max_bytes` minus the size of the keys
        and values that were read; if it is negative, the answer has no entries, and has `more` set.
        The third measures the work: the number of keys examined, plus the number of changes that
        had to be undone to read an earlier revision.
    """
    check_revision(request.revision, state)
    later_changes = 0
    if 0 < request.revision < state.revision:
        rows, later_changes = at_revision(rows, history, state, request)

    scan = iter(rows_in(rows, request.key, request.end))
    if request.count_only:
        count = sum(1 for _ in scan)
        return RangeAnswer(state.revision, count, False, ()), max_bytes, later_changes + count

    filters = (
        (request.min_mod_revision, request.max_mod_revision, _mod_revision),
        (request.min_create_revision, request.max_create_revision, _create_revision),
    )
    has_filter = any(least or most for least, most, _ in filters)
    limit = request.limit
    limits_before_sorting = limit and request.sort_order == "none" and not has_filter
    omits_values = request.keys_only and request.sort_target != "value"
    row_end = HEADER_BYTES if omits_values else None

    bytes_left = max_bytes
    entries = []
    for stored, row in islice(scan, min(limit, 1 << 62) + 1 if limits_before_sorting else None):
        entries.append(key_value(stored, row[:row_end]))
        bytes_left -= len(stored) + len(row[:row_end])
        if bytes_left < 0:
            return (
                RangeAnswer(state.revision, 0, True, ()),
                bytes_left,
                later_changes + len(entries),
            )

    count = len(entries) + sum(1 for _ in scan)
    for least, most, number_of in filters if has_filter else ():
        entries = [entry for entry in entries if least <= number_of(entry) <= (most or NEVER)]

    if request.sort_order != "none" or request.sort_target != "key":
        entries.sort(key=SORT_KEYS[request.sort_target], reverse=request.sort_order == "descend")

    more = 0 < limit < len(entries)
    if more:
        del entries[limit:]
    if request.keys_only:
        entries = [attrs.evolve(entry, value=b"") for entry in entries]
    return (
        RangeAnswer(state.revision, count, more, tuple(entries)),
        bytes_left,
        later_changes + count,
    )


_mod_revision = attrgetter("mod_revision")
_create_revision = attrgetter("create_revision")
SORT_KEYS: Mapping[str, Any] = {
    "key": attrgetter("key"),
    "version": attrgetter("version"),
    "create": _create_revision,
    "mod": _mod_revision,
    "value": attrgetter("value"),
}
_TARGETS: Mapping[str, Callable[[KeyValue], Any]] = {**SORT_KEYS, "lease": attrgetter("lease")}
_RELATIONS: Mapping[str, Callable[[Any, Any], bool]] = {"=": eq, "!=": ne, "<": lt, ">": gt}


def compare_rows(rows: Rows, compare: Compare) -> tuple[bool, int]:
    """Return whether a comparison holds, and how many keys it has looked at."""
    relation = _RELATIONS[compare.relation]
    value_of = _TARGETS[compare.target]
    compared = rows_in(rows, compare.key, compare.end)
    outcomes = [relation(value_of(key_value(*row)), compare.operand) for row in compared]
    if not outcomes:  # an absent key has no value, and 0 for every other target
        return compare.target != "value" and relation(0, compare.operand), 0
    return all(outcomes), len(outcomes)
