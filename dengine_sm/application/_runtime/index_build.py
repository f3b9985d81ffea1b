"""Builds the tree of a new index in memory, and keeps it in step with the rows until the deploy."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from dengine_sm.application._containers.btree import Tree
from dengine_sm.application._containers.containers import Changes
from dengine_sm.application._containers.spans import END
from dengine_sm.application._containers.table_reader import sort_key_in
from dengine_sm.storage._sorting import sorted_parts


class IndexBuild:
    """Builds the tree of one new index in memory, for a deploy.

    It collects the index entries of all rows until `load` builds the tree. After that, changing a
    row's entries takes logarithmic time.

    Args:
        is_unique: whether to look for duplicates.
    """

    def __init__(self, *, is_unique: bool) -> None:
        self._is_unique = is_unique
        self._entries: dict[bytes, tuple[bytes, ...]] = {}
        """The index entries of each row, by the key of the row."""
        self._exempt: set[bytes] = set()
        """The indexed values that may repeat in a unique index, because they contain a None."""
        self._suspects: set[bytes] = set()
        """The indexed values that may be in more than one row; `duplicates` checks only these."""
        self.pages: Changes = {}
        """The pages of the index's tree as rows, whose keys still lack the tree's prefix."""
        self._tree: Tree | None = None

    def exempt(self, value: bytes) -> None:
        """Allow several rows to have an indexed value, although the index is unique."""
        if self._is_unique:
            self._exempt.add(value)

    def put(self, key: bytes, entries: tuple[bytes, ...]) -> None:
        """Set the index entries of the row with a key; an empty tuple removes them."""
        if self._tree is not None and entries != self._entries.get(key, ()):
            for entry in self._entries.pop(key, ()):
                # `erase`, unlike `remove`, leaves no bytes of the entry in the tree. A purge may
                # run before the deploy stores this tree, which must not bring erased data back.
                self._tree.erase(entry)
            if entries:
                self._tree.add(*entries)
            if self._is_unique:
                self._suspects.update(map(_value_in, entries))
        if entries:
            self._entries[key] = entries

    def load(self) -> None:
        """Build the tree, in steps that hold the GIL only briefly, so the node keeps running."""
        entries: list[bytes] = []
        for part in sorted_parts(chain.from_iterable(self._entries.values())):
            entries += part

        last = None
        for value in map(_value_in, entries if self._is_unique else ()):
            if value == last:
                self._suspects.add(value)
            last = value

        self._tree = Tree(b"", self.pages.get, self.pages, lambda error: error)
        self._tree.load(entries)

    def duplicates(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield a pair for each row whose indexed value an earlier row has too.

        The pair has the sort keys of this row and of the first row with the value.
        """
        assert self._tree is not None
        for value in sorted(self._suspects):
            rows = map(sort_key_in, () if value in self._exempt else self._walk(value))
            first = next(rows, b"")
            is_repeated = False
            for other in rows:
                is_repeated = True
                yield other, first
            if not is_repeated:
                self._suspects.discard(value)

    def _walk(self, value: bytes) -> Iterator[bytes]:
        assert self._tree is not None
        return self._tree.walk(value, value + END)


def _value_in(entry: bytes) -> bytes:
    """Return the part of an index entry that encodes the indexed value, without the row's key."""
    return entry[: -2 - int.from_bytes(entry[-2:], "big")]
