"""A sorted set of byte strings as a B+ tree of rows, so that it needs point reads only.

    prefix "o" -1       the number of the next page
    prefix "o" 0        the root; absent while the set is empty
    prefix "o" number   [entries, []] in a leaf, else [bounds, numbers of the children]

A page is split when it grows, and deleted when it is empty; pages are never joined.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from os.path import commonprefix
from struct import Struct
from typing import TypeAlias, TypeVar

from dengine_sm._base.codec import decode_prefix, encode
from dengine_sm.errors import CorruptionError

T = TypeVar("T")

_PAGE_BYTES = 768
"""A changed page is logged whole."""
_LOADED_BYTES = _PAGE_BYTES * 3 // 4
_LEAST_ENTRIES = 4
_MOST_IN_ONE_BYTE = 255
_COUNT, _ROOT = -1, 0
_number = Struct(">q").pack

_Page: TypeAlias = tuple[list[bytes], list[int]]
_Step: TypeAlias = tuple[int, list[bytes], list[int], int]
"""An inner page with its number, and which child was taken."""

_CACHED_PAGES, _LONGEST_CACHED = 2048, 1024
_pages: dict[bytes, _Page] = {}
"""Pages by their rows, for all trees and threads; so a page is never changed in place."""


def _cached(row: bytes, page: _Page) -> _Page:
    if len(row) <= _LONGEST_CACHED:
        if len(_pages) >= _CACHED_PAGES:
            _pages.clear()
        _pages[row] = page
    return page


class Tree:
    """Reads pages, and collects those that change.

    Args:
        prefix: of its rows.
        get: reads a row.
        changes: gets the rows to write, and is read first.
        fail: is told of a missing page.
    """

    __slots__ = ("_changes", "_fail", "_get", "_prefix")

    def __init__(
        self,
        prefix: bytes,
        get: Callable[[bytes], bytes | None],
        changes: dict[bytes, bytes | None],
        fail: Callable[[Exception], Exception],
    ) -> None:
        self._prefix, self._get, self._changes, self._fail = prefix + b"o", get, changes, fail

    def _page(self, number: int) -> tuple[bytes, _Page]:
        """Return the row of a page, and the page."""
        key = self._prefix + _number(number)
        if row := self._changes[key] if key in self._changes else self._get(key):
            return row, _pages.get(row) or _cached(row, decode_prefix(row))
        if number == _ROOT:
            return b"", ([], [])
        raise self._fail(CorruptionError(f"page {number} of {self._prefix!r} is missing"))

    def _set(self, number: int, row: bytes | None) -> None:
        self._changes[self._prefix + _number(number)] = row

    def _store(self, number: int, page: _Page) -> None:
        self._set(number, row := encode(page))
        _cached(row, page)

    def span(self) -> tuple[int, int]:
        """Return the range of the numbers in the keys of its rows."""
        key = self._prefix + _number(_COUNT)
        return _COUNT, decode_prefix(self._changes.get(key) or self._get(key) or b"\1")

    def _new_page(self, page: _Page) -> int:
        _, number = self.span()
        self._set(_COUNT, encode(number + 1))
        self._store(number, page)
        return number

    def _descend(self, entry: bytes) -> tuple[list[_Step], int, bytes, list[bytes]]:
        """Return the way to an entry's leaf, and the number, row and entries of that."""
        path, number = [], _ROOT
        row, (entries, children) = self._page(number)
        while children:
            at = bisect_right(entries, entry)
            path.append((number, entries, children, at))
            row, (entries, children) = self._page(number := children[at])
        return path, number, row, entries

    def add(self, entry: bytes) -> None:
        """Add an entry, unless it is there."""
        path, number, old, before = self._descend(entry)
        at = bisect_left(before, entry)
        if before[at : at + 1] == [entry]:
            return
        entries = _with(before, at, entry)
        children: list[int] = []
        is_appended = 0 < at == len(before) < _MOST_IN_ONE_BYTE
        row = _appended(old, entry) if is_appended else encode((entries, children))
        while len(row) > _PAGE_BYTES and len(entries) >= _LEAST_ENTRIES:
            left, bound, right = _halves(entries, children)
            if path:
                self._store(number, left)
                number, entries, children, at = path.pop()
                entries = _with(entries, at, bound)
                children = _with(children, at + 1, self._new_page(right))
            else:
                entries, children = [bound], [self._new_page(left), self._new_page(right)]
            row = encode((entries, children))
        _pages.pop(old, None)
        _cached(row, (entries, children))
        self._set(number, row)

    def load(self, entries: Sequence[bytes]) -> None:
        """Fill an empty tree with sorted entries, level by level."""
        children: list[int] = []
        count = _ROOT + 1
        while len(runs := [*_runs(entries)]) > 1:
            for number, run in enumerate(runs, count):
                page = (entries[run][1:], children[run]) if children else (entries[run], [])
                self._set(number, encode(page))
            # The least entry below each page; that of an inner page's first child is no bound.
            entries = [entries[run.start] for run in runs]
            children, count = [*range(count, count + len(runs))], count + len(runs)
            self._set(_COUNT, encode(count))
        if entries:
            self._set(_ROOT, encode((entries[1:] if children else entries, children)))

    def remove(self, entry: bytes) -> None:
        """Remove an entry, if it is there."""
        path, number, _, entries = self._descend(entry)
        if entry not in entries:
            return
        entries = [*entries]
        entries.remove(entry)
        children: list[int] = []
        while not (entries or children):
            self._set(number, None)
            if not path:
                return
            number, entries, children, at = path.pop()
            entries, children = [*entries], [*children]
            del children[at], entries[max(at - 1, 0) : max(at, 1)]
        self._store(number, (entries, children))

    def walk(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[bytes]:
        """Return an iterator of the entries with `start <= entry < stop`."""
        return chain.from_iterable(self._leaves(_ROOT, start, stop, -1 if reverse else 1))

    def _leaves(self, number: int, start: bytes, stop: bytes, step: int) -> Iterator[list[bytes]]:
        _, (entries, children) = self._page(number)
        end = bisect_left(entries, stop)
        if not children:
            yield entries[bisect_left(entries, start) : end][::step]
        for child in children[bisect_right(entries, start) : end + 1][::step]:
            yield from self._leaves(child, start, stop, step)


def _with(items: list[T], at: int, item: T) -> list[T]:
    items = [*items]
    items.insert(at, item)
    return items


def _appended(leaf: bytes, entry: bytes) -> bytes:
    """Return the row of a leaf with one more entry at its end, without encoding the others."""
    # CBOR has the length of an array within its first byte up to 23, and then in a second byte.
    count, rest = (leaf[2], leaf[3:-1]) if leaf[1] == 0x98 else (leaf[1] - 0x80, leaf[2:-1])
    head = bytes([0x82, 0x81 + count] if count < 23 else [0x82, 0x98, count + 1])
    return b"".join([head, rest, encode(entry), b"\x80"])


def _runs(entries: Sequence[bytes]) -> Iterator[slice]:
    """Cut entries into pages that have room to grow."""
    start = size = 0
    for at, entry in enumerate(entries):
        size += len(entry) + 4
        if size > _LOADED_BYTES and at - start >= _LEAST_ENTRIES // 2:
            yield slice(start, at)
            start, size = at, len(entry) + 4
    yield slice(start, len(entries))


def _halves(entries: list[bytes], children: list[int]) -> tuple[_Page, bytes, _Page]:
    """Split a page; the bound is not above any entry of the second half."""
    at = len(entries) // 2
    if children:
        right = entries[at + 1 :], children[at + 1 :]
        return (entries[:at], children[: at + 1]), entries[at], right
    shared = commonprefix(entries[at - 1 : at + 1])  # noqa: RUF071 - no paths
    return (entries[:at], []), entries[at][: len(shared) + 1], (entries[at:], [])


def entries_in_leaf(row: bytes) -> list[bytes]:
    """Return the entries of a row of a tree, if it is a leaf."""
    page = decode_prefix(row)
    return page[0] if type(page) is list and not page[1] else []
