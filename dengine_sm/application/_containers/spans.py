"""Computes the intervals of an index that a range selects, with or without rows that have None.

Such an interval of sort keys is a *span*. SQL compares a row with a range's bound part by part, and
cannot decide whether the row is in the range if that comparison reaches a NULL. This module calls
such a row *undecided*. Its sort key begins with zero or more parts of the bound, followed by None.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import TypeAlias

from dengine_sm.application._types.sort_keys import TUPLE, Parsed, joined, parse, sort_key

Spans: TypeAlias = Sequence[tuple[bytes, bytes]]
"""Ascending, disjoint intervals `[start, stop)` of the keys in an index or a table."""

END = b"\xff"
"""A byte that sorts after every sort key, and after every part of a sort key."""
_NONE = sort_key(None)
_AFTER_NONE = b"\x02"


def clipped(spans: Spans, start: bytes, stop: bytes) -> Spans:
    """Return the parts of some spans that are within `[start, stop)`."""
    return [
        (max(low, start), min(high, stop)) for low, high in spans if low < stop and start < high
    ]


def span_of(prefix: bytes) -> tuple[bytes, bytes]:
    """Return the interval `[start, stop)` of the index entries that begin with `prefix`.

    The last part of the prefix has to be the sort key of None.
    """
    return prefix, prefix[:-1] + _AFTER_NONE


def decided_spans(low: bytes, high: bytes, is_compound: bool) -> Spans:
    """Return the intervals of the index entries in `[low, high)`, without the undecided ones."""
    spans: Spans = ((low, high),)
    for prefix in _undecided_in(low, high, is_compound):
        start, stop = span_of(prefix)
        spans = [*clipped(spans, b"", start), *clipped(spans, stop, END)]
    return spans


def _undecided_in(low: bytes, high: bytes, is_compound: bool) -> tuple[bytes, ...]:
    """Return the prefixes of the entries that are in `[low, high)` only because None sorts first.

    For these entries, SQL would compare a NULL with a part of a bound.
    """
    if low[:1] != TUPLE and high[:1] != TUPLE:
        return (_NONE,) if not low and high != END else ()
    below, above = _undecided(low, high, is_compound, with_own=False)
    return tuple(prefix for prefix in below + above if clipped([span_of(prefix)], low, high))


def spans_of(low: bytes, high: bytes, is_compound: bool, include_none: bool) -> Spans:
    """Return the intervals of index entries from `low` to `high`, treating None as SQL does.

    A row is left out if its None would be compared with a bound, unless `include_none` is set.
    """
    below, above = _undecided(low, high, is_compound, with_own=not include_none)
    # Without a bound to compare with, `include_none` applies to the first field.
    if not (below or above):
        none_prefix = TUPLE + _NONE if is_compound else _NONE
        below = above = (none_prefix,)

    cuts = {b"", END, low, high}.union(*map(span_of, below + above))
    spans: list[tuple[bytes, bytes]] = []
    for start, stop in pairwise(sorted(cuts)):
        passes_low = include_none if start.startswith(below) else low <= start
        passes_high = include_none if start.startswith(above) else start < high
        if passes_low and passes_high:
            if spans and spans[-1][1] == start:
                spans[-1] = (spans[-1][0], stop)
            else:
                spans.append((start, stop))
    return spans


def _undecided(
    low: bytes, high: bytes, is_compound: bool, *, with_own: bool
) -> tuple[tuple[bytes, ...], ...]:
    """Return the prefixes of the entries whose None is compared with `low`, and those for `high`.

    For the bound `(7, 20)`, such entries begin with `(None,` or with `(7, None`. SQL could not
    decide whether they are in the range.

    Args:
        low: the sort key of the lower bound, or empty without one.
        high: the sort key of the upper bound, or `END` without one.
        is_compound: whether every entry is a tuple.
        with_own: whether to include the positions at which the bound itself is None.
    """
    parts = [
        [*_parts(parse(bound)[0], 0)] if bound not in (b"", END) else [] for bound in (low, high)
    ]
    ends = [end for _, end in parts[0] + parts[1] if end]
    # Leading parts that both bounds share have to be equal, as in `find`. A None in such a part
    # thus does not make a row undecided.
    shared = [end for end in ends if end < max(ends) and low[:end] == high[:end]]
    first = max(shared, default=int(is_compound))
    return tuple(
        tuple(
            bound[:start] + _NONE
            for start, end in offsets
            if start >= first and (with_own or bound[start:end] != _NONE)
        )
        for bound, offsets in zip((low, high), parts, strict=True)
    )


def _parts(key: Parsed, at: int) -> Iterator[tuple[int, int]]:
    """Yield the byte offsets `(start, end)` of a sort key, and of each item nested in it.

    `at` is the offset at which the key starts. For a tuple, the end is given as 0.
    """
    yield at, at + len(key) if isinstance(key, bytes) else 0
    if not isinstance(key, bytes):
        at += len(TUPLE)
        for item in key:
            yield from _parts(item, at)
            at += len(joined(item))
