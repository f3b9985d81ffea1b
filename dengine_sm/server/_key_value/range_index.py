"""Finds the items whose key range contains a key, without looking at the other items.

This is a centered interval tree, kept in dicts. The *center* of a range is the shortest beginning
of its end that is after its start: `ap` for the range from `ant` to `apple`. Its *stem* is the
center without the last byte, and every key of the range begins with that stem. So a search looks up
only the beginnings of its key. A stem has at most 257 centers, however many ranges there are.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from operator import itemgetter
from typing import Generic, TypeAlias, TypeVar

T = TypeVar("T")

_Range: TypeAlias = tuple[bytes, bytes]
"""A start and an end, as in `dengine_sm.kv.Range`."""

_ONE_KEY = b""
_NO_END = b"\0"
_NO_CENTER = b""
"""Stands for the center of the ranges without an end, which is after every key."""

_start_of = itemgetter(0)
_end_of = itemgetter(1)


class _Group:
    """The ranges with one center. Each starts before the center, and ends at it or after it."""

    def __init__(self, center: bytes) -> None:
        self._center = center
        self._by_start: list[_Range] = []
        self._by_end: list[_Range] = []

    def __len__(self) -> int:
        return len(self._by_start)

    def add(self, span: _Range) -> None:
        insort(self._by_start, span)
        insort(self._by_end, span, key=_end_first)

    def remove(self, span: _Range) -> None:
        del self._by_start[bisect_left(self._by_start, span)]
        del self._by_end[bisect_left(self._by_end, _end_first(span), key=_end_first)]

    def containing(self, key: bytes) -> list[_Range]:
        if self._center == _NO_CENTER or key < self._center:
            return self._by_start[: bisect_right(self._by_start, key, key=_start_of)]
        return self._by_end[bisect_right(self._by_end, key, key=_end_of) :]


class RangeIndex(Generic[T]):
    """A set of items, each with a range of keys as in `dengine_sm.kv.Range`."""

    def __init__(self) -> None:
        self._items: dict[_Range, dict[T, None]] = {}
        """The items of each range, in the order in which they were added."""
        self._groups: dict[int, dict[bytes, dict[bytes, _Group]]] = {}
        """The groups, by the length of their stem, then by their stem, and then by their center."""

    def __iter__(self) -> Iterator[T]:
        for items in self._items.values():
            yield from items

    def add(self, item: T, start: bytes, end: bytes) -> None:
        """Add an item with its range."""
        span = start, end
        if span not in self._items:
            self._items[span] = {}
            if _needs_group(start, end):
                self._add_range(span)

        self._items[span][item] = None

    def remove(self, item: T, start: bytes, end: bytes) -> None:
        """Remove an item, given the range with which it was added."""
        span = start, end
        del self._items[span][item]

        if not self._items[span]:
            del self._items[span]
            if _needs_group(start, end):
                self._remove_range(span)

    def find(self, key: bytes) -> list[T]:
        """Return the items whose range contains a key."""
        found = [*self._items.get((key, _ONE_KEY), ())]
        for length, stems in self._groups.items():
            if length <= len(key) and (groups := stems.get(key[:length])):
                for group in groups.values():
                    for span in group.containing(key):
                        found += self._items[span]

        return found

    def _add_range(self, span: _Range) -> None:
        center = _center_of(*span)
        stem = center[:-1]
        stems = self._groups.setdefault(len(stem), {})
        groups = stems.setdefault(stem, {})

        if center not in groups:
            groups[center] = _Group(center)
        groups[center].add(span)

    def _remove_range(self, span: _Range) -> None:
        center = _center_of(*span)
        stem = center[:-1]
        stems = self._groups[len(stem)]
        groups = stems[stem]
        groups[center].remove(span)

        if not groups[center]:
            del groups[center]
        if not groups:
            del stems[stem]
        if not stems:
            del self._groups[len(stem)]


def _needs_group(start: bytes, end: bytes) -> bool:
    """Tell whether a range is neither a single key, which a dict finds, nor empty."""
    return end == _NO_END or start < end


def _center_of(start: bytes, end: bytes) -> bytes:
    if end == _NO_END:
        return _NO_CENTER

    shared = 0
    while shared < len(start) and start[shared] == end[shared]:
        shared += 1
    return end[: shared + 1]


def _end_first(span: _Range) -> tuple[bytes, bytes]:
    start, end = span
    return end, start
