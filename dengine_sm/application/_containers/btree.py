"""A sorted set of byte strings, stored as a B+ tree that needs only reads of single rows.

The byte strings are the tree's *entries*. Each page of the tree is one row, whose key consists of
the tree's prefix, the byte "o" and the page's number:

    key                 value
    prefix "o" -1       the next free page number
    prefix "o" 0        the root page; absent while the set is empty
    prefix "o" number   a leaf: [entries, []]; an inner page: [bounds, numbers of the children]

A page is split when it grows, and deleted when it is empty; pages are never merged. The *bounds* of
an inner page are its separator keys.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextvars import ContextVar
from itertools import chain, filterfalse, pairwise, repeat
from struct import Struct
from typing import TypeAlias

from dengine_sm._base.codec import decode_any, decode_prefix, encode
from dengine_sm.application._containers.layout import encode_strings
from dengine_sm.application._containers.spans import END
from dengine_sm.errors import CorruptionError
from dengine_sm.storage._overlay import Overlay

_PAGE_BYTES = 768
"""The size at which an inner page is split.

The size is small, because a changed page goes into the commit log whole. A leaf changes far more
often than an inner page, so a leaf is split at a third of this size.
"""
_LOADED_BYTES = _PAGE_BYTES * 3 // 4
_LEAST_ENTRIES = 4
_COUNT = -1
_ROOT = 0
_number = Struct(">q").pack

GROWS_AS_RELEASED = ContextVar("grows_as_released", default=False)
"""Whether trees grow as in release 0.3.0: entry by entry, and with full pages cut in halves.

It is set for the replay of a log or snapshot in the old format `machine NAME/1`, where a tree's
rows have to equal, byte for byte, those that 0.3.0 wrote.
"""

_Page: TypeAlias = tuple[list[bytes], list[int]]
_Step: TypeAlias = tuple[int, list[bytes], list[int], int]
"""One step of a descent: the number, bounds and children of a page, and the child taken."""

_CACHED_PAGES = 4096
_LONGEST_CACHED = 1024
_MANY_ENTRIES = 16
"""A tree that adds more entries than this at once keeps its leaves out of the cache.

Few of these leaves are read again soon, and they would displace the inner pages.
"""
_pages: dict[bytes, _Page] = {}
"""A cache of decoded pages, by the bytes of their rows. All trees and threads share these pages, so
no page may be changed in place.
"""


def _cached(row: bytes, page: _Page) -> _Page:
    if len(row) <= _LONGEST_CACHED:
        if len(_pages) >= _CACHED_PAGES:
            _pages.clear()
        _pages[row] = page
    return page


class Tree:
    """One B+ tree. It reads pages from rows, and collects the changed pages for the caller.

    Args:
        prefix: the start of the keys of its rows.
        get: reads a row.
        changes: receives the rows to write; reads look here first.
        fail: receives the error for a missing or damaged page, and returns the one to raise.
    """

    __slots__ = ("_caches_leaves", "_changes", "_fail", "_get", "_prefix")

    def __init__(
        self,
        prefix: bytes,
        get: Callable[[bytes], bytes | None],
        changes: dict[bytes, bytes | None],
        fail: Callable[[Exception], Exception],
    ) -> None:
        self._prefix = prefix + b"o"
        self._get = get
        self._changes = changes
        self._fail = fail
        self._caches_leaves = True

    def _row(self, number: int) -> bytes | None:
        key = self._prefix + _number(number)
        return self._changes[key] if key in self._changes else self._get(key)

    def _page(self, number: int) -> tuple[bytes, _Page]:
        """Return the page with this number, as its row's bytes and in decoded form."""
        key = self._prefix + _number(number)
        if row := self._changes[key] if key in self._changes else self._get(key):
            return row, _pages.get(row) or self._decoded(number, row)
        if number == _ROOT:
            return b"", ([], [])
        raise self._fail(CorruptionError(f"page {number} of {self._prefix!r} is missing"))

    def _decoded(self, number: int, row: bytes) -> _Page:
        try:
            page: _Page = decode_any(row)
        except ValueError as exc:
            raise self._fail(CorruptionError(f"page {number} of {self._prefix!r}: {exc}")) from exc
        return _cached(row, page) if page[1] or self._caches_leaves else page

    def _set(self, number: int, row: bytes | None) -> None:
        self._changes[self._prefix + _number(number)] = row

    def _store(self, number: int, page: _Page) -> None:
        row = b"\x82" + encode_strings(page[0]) + (encode(page[1]) if page[1] else b"\x80")
        self._changes[self._prefix + _number(number)] = row
        if page[1] or self._caches_leaves:
            _cached(row, page)

    def span(self) -> tuple[int, int]:
        """Return `(start, stop)` such that the tree's rows are all numbered within that range.

        The range begins at -1, because the row with that number holds the next free page number.
        """
        return _COUNT, decode_prefix(self._row(_COUNT) or b"\1")

    def _descend(self, entry: bytes) -> tuple[list[_Step], int, bytes, list[bytes]]:
        """Return the path to an entry's leaf, and the leaf's number, row and entries."""
        path = []
        number = _ROOT
        row, (entries, children) = self._page(number)
        while children:
            child_index = bisect_right(entries, entry)
            path.append((number, entries, children, child_index))
            number = children[child_index]
            row, (entries, children) = self._page(number)
        return path, number, row, entries

    def add(self, *entries: bytes) -> None:
        """Add the entries that are not there yet; each page is written at most once."""
        self._caches_leaves = len(entries) <= _MANY_ENTRIES
        bounds, numbers = self._merge(_ROOT, sorted(entries))
        while numbers:
            bounds, numbers = self._split(_ROOT, bounds, numbers)

    def _merge(self, number: int, new: list[bytes]) -> _Page:
        """Add the sorted entries `new` to the subtree whose top page is `number`.

        If that page had to be split, return the separator keys and the numbers of the resulting
        pages, which the parent page has to take in. Otherwise return two empty lists.
        """
        old, (entries, children) = self._page(number)
        if not children:
            merged = [*dict.fromkeys(sorted(entries + new))]
            if len(merged) == len(entries):
                return [], []
            _pages.pop(old, None)
            return self._split(number, merged, [], is_appended=entries[-1:] < new)

        bounds = entries
        numbers = children
        stop = len(new)
        # Go from right to left, so that a split does not shift the children that are still to be
        # visited.
        while stop:
            child_index = bisect_right(entries, new[stop - 1])
            start = bisect_left(new, entries[child_index - 1], 0, stop) if child_index else 0
            more_bounds, parts = self._merge(children[child_index], new[start:stop])
            if parts:
                bounds = bounds[:child_index] + more_bounds + bounds[child_index:]
                numbers = numbers[:child_index] + parts + numbers[child_index + 1 :]
            stop = start

        if numbers is children:
            return [], []

        _pages.pop(old, None)
        return self._split(number, bounds, numbers)

    def _split(
        self, number: int, entries: list[bytes], children: list[int], is_appended: bool = False
    ) -> _Page:
        """Store a page, or split it into several pages if it is too large.

        Returns:
            The separator keys and the numbers of the resulting pages, which the parent page has to
            take in; two empty lists if the page was not split.
        """
        if not (cuts := _cuts(entries, children, is_appended)):
            self._store(number, (entries, children))
            return [], []

        # The first part keeps the page's number. If the root is split, all parts get new numbers
        # instead, because their new parent becomes the root.
        first = self.span()[1]
        kept = [] if number == _ROOT else [number]
        numbers = [*kept, *range(first, first + len(cuts) + 1 - len(kept))]
        self._set(_COUNT, encode(numbers[-1] + 1))

        bounds = []
        for page_number, (start, stop) in zip(numbers, pairwise([0, *cuts, None]), strict=True):
            part = children[start:stop]
            self._store(page_number, (entries[start:stop][: len(part) - 1 if part else None], part))
            if start:
                bounds.append(
                    entries[start - 1] if part else _bound(*entries[start - 1 : start + 1])
                )

        return bounds, numbers

    def load(self, entries: Sequence[bytes]) -> None:
        """Fill an empty tree with sorted entries, level by level."""
        children: list[int] = []
        count = _ROOT + 1
        while len(runs := [*_runs(entries)]) > 1:
            for number, run in enumerate(runs, count):
                page = (entries[run][1:], children[run]) if children else (entries[run], [])
                self._set(number, encode(page))
            # The next level is built from the least entry below each page. These entries become the
            # bounds of the inner pages, except that a page needs no bound for its first child.
            entries = [entries[run.start] for run in runs]
            children = [*range(count, count + len(runs))]
            count += len(runs)
            self._set(_COUNT, encode(count))

        if entries:
            self._set(_ROOT, encode((entries[1:] if children else entries, children)))

    def remove(self, *entries: bytes) -> None:
        """Remove the entries that are there; each leaf is written at most once."""
        pending = {*entries}
        for entry in entries:
            if entry in pending:
                path, number, _, stored = self._descend(entry)
                if entry in stored:
                    self._shrink(path, number, [*filterfalse(pending.__contains__, stored)])
                    pending.difference_update(stored)

    def _shrink(self, path: list[_Step], number: int, entries: list[bytes]) -> None:
        """Store `entries` as the leaf `number`, or delete that leaf if there are none.

        `path` leads from the root to the leaf. Each inner page on it that is left without children
        is deleted too.
        """
        children: list[int] = []
        while not (entries or children):
            self._set(number, None)
            if not path:
                return
            number, entries, children, child_index = path.pop()
            entries = [*entries]
            children = [*children]
            del children[child_index]
            del entries[max(child_index - 1, 0) : max(child_index, 1)]
        self._store(number, (entries, children))

    def erase(self, entry: bytes) -> None:
        """Remove an entry, and leave no trace of its bytes in the tree.

        A separator key in an inner page is a prefix of some entry, and `remove` may leave it there.
        """
        self.remove(entry)
        for number, bounds, _, child_index in self._descend(entry)[0]:
            if child_index and entry.startswith(bound := bounds[child_index - 1]):
                least = next(chain.from_iterable(self._leaves(number, bound, END, 1)), b"")
                if not least.startswith(bound):
                    self.renew_bounds(number)
                    return

    def renew_bounds(self, number: int = _ROOT) -> bytes:
        """Rewrite the separator keys under a page, so that none reveals a removed entry.

        A separator key in an inner page is a prefix of some entry, and may outlive that entry. The
        result is the least entry under the page.
        """
        _, (entries, children) = self._page(number)
        if not children:
            return entries[0] if entries else b""

        least, *others = map(self.renew_bounds, children)
        bounds = [
            bound if child_least.startswith(bound) else _bound(bound, child_least)
            for bound, child_least in zip(entries, others, strict=True)
        ]
        if bounds != entries:
            self._store(number, (bounds, children))
        return least

    def highest(self) -> bytes:
        """Return the highest entry; empty if there is none."""
        entries = self._descend(END)[3]
        return entries[-1] if entries else b""

    def walk(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[bytes]:
        """Return an iterator of the entries with `start <= entry < stop`."""
        return chain.from_iterable(self._leaves(_ROOT, start, stop, -1 if reverse else 1))

    def _leaves(self, number: int, start: bytes, stop: bytes, step: int) -> Iterator[list[bytes]]:
        waiting = [number]
        while waiting:
            _, (entries, children) = self._page(waiting.pop())
            end = bisect_left(entries, stop)
            if children:
                waiting += children[bisect_right(entries, start) : end + 1][::-step]
            else:
                yield entries[bisect_left(entries, start) : end][::step]

    def skip(self, start: bytes, stop: bytes, most: int, reverse: bool) -> tuple[int, bytes | None]:
        """Skip up to `most` entries of a range; return how many were skipped, and the next one.

        Only the leaves at the ends of the skipped part are decoded.
        """
        skipped = 0
        step = -1 if reverse else 1
        height = len(self._descend(start)[0])
        for number, is_inside in self._numbers(_ROOT, height, start, stop, step):
            if is_inside and (row := self._row(number)):
                size = _size(row)
                if skipped + size <= most:
                    skipped += size
                    continue

            entries = next(self._leaves(number, start, stop, step))
            if skipped + len(entries) > most:
                return most, entries[most - skipped]
            skipped += len(entries)

        return skipped, None

    def _numbers(
        self, number: int, height: int, start: bytes, stop: bytes, step: int
    ) -> Iterator[tuple[int, bool]]:
        """Yield the page number of each leaf that may have entries in `[start, stop)`, with a flag.

        The flag is True if the leaf certainly has no other entries, so that they can be counted
        without decoding it. The search begins at the page `number`, `height` levels above the
        leaves.
        """
        if not height:
            yield number, False
            return

        _, (bounds, children) = self._page(number)
        first = bisect_right(bounds, start)
        last = bisect_left(bounds, stop)
        for child_index in range(first, last + 1)[::step]:
            if first < child_index < last:
                yield from zip(
                    self._all_numbers(children[child_index], height - 1, step), repeat(True)
                )
            else:
                yield from self._numbers(children[child_index], height - 1, start, stop, step)

    def _all_numbers(self, number: int, height: int, step: int) -> Iterable[int]:
        if not height:
            return [number]
        children = self._page(number)[1][1][::step]
        if height == 1:
            return children
        return chain.from_iterable(self._all_numbers(child, height - 1, step) for child in children)


class Additions(list[bytes]):
    """The entries that commands have added to a tree, and that are not in the tree's pages yet.

    They wait in `Overlay.deferred` under the tree's prefix. A batch that adds many rows thus
    writes each leaf once, and not once for each entry.
    """

    __slots__ = ("_compared", "_highest", "_listed", "_prefix", "_rows", "_starts")

    def __init__(self, rows: Overlay, prefix: bytes) -> None:
        self._rows = rows
        self._prefix = prefix
        self._highest = b""
        self._compared = 0
        self._starts: set[bytes] = set()
        self._listed = 0

    def highest(self) -> bytes:
        """Return the highest waiting entry; a later call compares only the entries added since."""
        self._highest = max([self._highest, *self[self._compared :]])
        self._compared = len(self)
        return self._highest

    def may_have(self, start: bytes, start_of: Callable[[bytes], bytes]) -> bool:
        """Tell whether `start_of` gives `start` for a waiting entry, or for one that was cut.

        A later call looks only at the entries added since, so `start_of` must stay the same.
        """
        self._starts.update(map(start_of, self[self._listed :]))
        self._listed = len(self)
        return start in self._starts

    def cut(self, size: int) -> None:
        """Forget all but the first `size` entries."""
        del self[size:]
        self._listed = min(self._listed, size)
        if self._compared > size:
            self._highest = b""
            self._compared = 0

    def __call__(self) -> None:
        """Add the entries to the tree."""
        rows = self._rows
        changes: dict[bytes, bytes | None] = {}
        Tree(self._prefix, rows.get, changes, rows.fail).add(*self)
        rows.update(changes)


def _size(leaf: bytes) -> int:
    """Return the number of entries in the row of a leaf.

    Up to 255 entries are counted from the head of their CBOR array, without decoding them.
    """
    if leaf[1] < 0x98:
        return leaf[1] - 0x80
    return leaf[2] if leaf[1] == 0x98 else len(decode_prefix(leaf)[0])


def _runs(entries: Sequence[bytes]) -> Iterator[slice]:
    """Split sorted entries into slices that each fill about three quarters of a new page."""
    start = size = 0
    for index, entry in enumerate(entries):
        size += len(entry) + 4
        if size > _LOADED_BYTES and index - start >= _LEAST_ENTRIES // 2:
            yield slice(start, index)
            start = index
            size = len(entry) + 4
    yield slice(start, len(entries))


def _cuts(entries: list[bytes], children: list[int], is_appended: bool) -> list[int]:
    """Return the indexes at which to split a page; an empty list if the page stays whole.

    The indexes refer to `children` in an inner page, and to `entries` in a leaf. `is_appended` says
    that the leaf's new entries were added after its old ones.
    """
    if len(entries) < _LEAST_ENTRIES:
        return []

    if GROWS_AS_RELEASED.get():
        is_full = len(encode((entries, children))) > _PAGE_BYTES
        if not is_full:
            return []
        middle = len(entries) // 2
        return [middle + 1 if children else middle]

    size = sum(map(len, entries)) + 2 * len(entries) + 3 * len(children)
    limit = _PAGE_BYTES if children else _PAGE_BYTES // 3
    if size <= limit:
        return []

    count = len(children or entries)
    least = _LEAST_ENTRIES // 2
    per_page = max(count * limit // size, least)
    if is_appended:
        # While entries are added in ascending order, all leaves but the last are filled up. The
        # last leaf gets at least two entries. Otherwise, later entries that come in descending
        # order, just above a full leaf, would each get a leaf of their own.
        per_page = min(per_page, count - least)
        return [*range(per_page, count - least + 1, per_page)]

    parts = max(min(-(-count // per_page), count // least), 2)
    return [count * part // parts for part in range(1, parts)]


def _bound(below: bytes, entry: bytes) -> bytes:
    """Return the shortest prefix of `entry` that sorts after the smaller entry `below`."""
    size = min(len(below), len(entry))
    differing_bits = (int.from_bytes(below[:size]) ^ int.from_bytes(entry[:size])).bit_length()
    return entry[: size - (differing_bits + 7) // 8 + 1]


def entries_in_leaf(row: bytes) -> list[bytes]:
    """Return the entries in a row of a tree if the row is a leaf, and otherwise an empty list."""
    page = decode_prefix(row)
    return page[0] if type(page) is list and not page[1] else []
