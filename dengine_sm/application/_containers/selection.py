"""Reading a `Table` in the order of its keys or of an index: ranges, lookups and pages."""

from __future__ import annotations

from base64 import b64decode, urlsafe_b64encode
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from operator import index as as_index
from typing import Any, Generic, TypeAlias, TypeVar

from dengine_sm.application._containers.indexes import Order
from dengine_sm.application.failures import Rejected

K = TypeVar("K")
V = TypeVar("V")

END = b"\xff"
"""Follows every sort key, and every part of one."""
_MOST_ROWS = 1 << 62

Walk: TypeAlias = Callable[[bytes, bytes, bool, bool, bool], Iterator[tuple[bytes, K, V]]]
"""Yields entry, key and value, from a start to before a stop, or in reverse.

The last two arguments say whether keys and values are needed; None stands for the others.
"""
Renew: TypeAlias = Callable[[bytes], bytes]
"""Returns the present form of an entry that a cursor holds; raises ValueError for another kind."""
Skip: TypeAlias = Callable[[bytes, bytes, int, bool], tuple[int, bytes | None]]
"""See `Tree.skip`."""


@dataclass(frozen=True)
class Page(Generic[K, V]):
    """Some rows of a `Selection`; a query may return it."""

    items: list[tuple[K, V]]
    """Keys and values."""
    cursor: str | None
    """Pass it as `after` for the next page; None on the last one."""


class Selection(Generic[K, V]):
    """Rows of a table in some order; iterating reads them, as pairs of key and value."""

    def __init__(
        self,
        walk: Walk[K, V],
        start: bytes,
        stop: bytes,
        reverse: bool,
        renew: Renew = bytes,
        skip: Skip | None = None,
    ) -> None:
        self._walk, self._start, self._stop, self._reverse = walk, start, stop, reverse
        self._renew, self._skip = renew, skip or self._skip_by_walking

    def _skip_by_walking(self, *arguments: Any) -> tuple[int, bytes | None]:
        start, stop, most, reverse = arguments
        rows = self._walk(start, stop, reverse, False, False)
        return sum(1 for _ in islice(rows, most)), next(rows, [None])[0]

    def _read(self, *, keys: bool, values: bool) -> Iterator[tuple[bytes, K, V]]:
        return self._walk(self._start, self._stop, self._reverse, keys, values)

    def __iter__(self) -> Iterator[tuple[K, V]]:
        return ((key, value) for _, key, value in self._read(keys=True, values=True))

    def __bool__(self) -> bool:
        return any(self._read(keys=False, values=False))

    def keys(self) -> Iterator[K]:
        """Yield the keys."""
        return (key for _, key, _ in self._read(keys=True, values=False))

    def values(self) -> Iterator[V]:
        """Yield the values."""
        return (value for _, _, value in self._read(keys=False, values=True))

    def first(self) -> tuple[K, V] | None:
        """Return the first key and value; None if there is no row."""
        return next(iter(self), None)

    def count(self) -> int:
        """Return the number of rows, without reading them."""
        return self._skip(self._start, self._stop, _MOST_ROWS, self._reverse)[0]

    def page(self, limit: int, after: str | None = None, *, offset: int = 0) -> Page[K, V]:
        """Return at most `limit` rows, from the start or after the cursor of the page before.

        A cursor stays valid while rows come and go, and never leads outside the selection.
        `offset` rows are skipped first, without being read.

        Raises:
            Rejected: the limit is not positive, the offset is negative, or `after` is no cursor of
                such a selection.
        """
        if as_index(offset) < 0:
            raise Rejected(f"expected an offset of at least 0, observed {offset}")
        if limit < 1:
            raise Rejected(f"expected a limit of at least 1, observed {limit}")
        start, stop = self._start, self._stop
        if after:
            try:
                entry = b64decode(after + "=" * (-len(after) % 4), b"-_", validate=True)
                entry = self._renew(entry)
            except (ValueError, RecursionError):
                raise Rejected(f"expected the cursor of a page, observed {after!r:.80}") from None
            if self._reverse:
                stop = min(stop, entry)
            else:
                start = max(start, entry + b"\0")
        if offset:
            if (first := self._skip(start, stop, offset, self._reverse)[1]) is None:
                return Page([], None)
            start, stop = (start, first + b"\0") if self._reverse else (first, stop)
        walk = self._walk(start, stop, self._reverse, True, True)
        rows = [*islice(walk, min(limit + 1, _MOST_ROWS))]
        last = rows[limit - 1][0] if len(rows) > limit else None
        cursor = None if last is None else urlsafe_b64encode(last).decode().rstrip("=")
        return Page([row[1:] for row in rows[:limit]], cursor)


class Index(Generic[K, V]):
    """The rows of a table in the order of some fields, and then of their keys."""

    def __init__(
        self, walk: Walk[K, V], order: Order, renew: Renew = bytes, skip: Skip | None = None
    ) -> None:
        self._walk, self._order, self._renew, self._skip = walk, order, renew, skip

    def range(
        self, start: Any = None, stop: Any = None, *, reverse: bool = False
    ) -> Selection[K, V]:
        """Select the rows with `start <= field < stop`; None leaves that end open.

        For several fields, a bound is a tuple, which may be shorter.
        """
        low = b"" if start is None else self._order.bound(start)
        high = END if stop is None else self._order.bound(stop)
        return Selection(self._walk, low, high, reverse, self._renew, self._skip)

    def find(self, *values: Any, reverse: bool = False) -> Selection[K, V]:
        """Select the rows whose field has a value, or whose first fields have these values."""
        prefix = self._order.prefix(values)
        return Selection(self._walk, prefix, prefix + END, reverse, self._renew, self._skip)
