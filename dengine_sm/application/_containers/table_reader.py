"""Reads the rows of a `Table` in the order of its keys or of an index.

Each of these orders is a B+ tree with *entries* that identify the rows. `table.py` describes the
entries, and the *sort keys* that they consist of.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Any, Final, Literal, TypeAlias

from dengine_sm._base.codec import decode_prefix
from dengine_sm.application._containers import layout
from dengine_sm.application._containers.btree import Tree
from dengine_sm.application._containers.spans import Spans

Form: TypeAlias = Literal["keys", "values", "items", "paged", "packed"]
"""What `Reader.read` yields for each row of a table."""
KEYS: Final = "keys"
VALUES: Final = "values"
ITEMS: Final = "items"
PAGED: Final = "paged"
"""Makes `Reader.read` yield `(index entry, key, value)` for each row. A page needs the index entry
for its cursor.
"""
PACKED: Final = "packed"
"""Makes `Reader.read` yield `(index entry, sort key, [key, value])` for each row, with the key and
the value still encoded.
"""


class Reader:
    """Reads the rows that a table had when the reader was made, except those deleted since.

    Args:
        table: the table to read. A row that has changed since shows its new value.
        name: the stored name of the index that gives the order, or empty for the order of the keys.
        pins: whether to keep a view of the present rows. False is enough if the table cannot change
            while the reader is in use.
    """

    __slots__ = ("_get", "_items", "_name", "_overwritten", "_table", "_tree")

    def __init__(self, table: Any, name: str, pins: bool = True) -> None:
        trees = table._ready_trees(name)
        rows = table._rows
        self._table = table
        self._name = name
        self._items = trees.get("", b"")
        if pins:
            pinned = rows.pin()
            self._get = pinned.get
            self._overwritten = pinned.overwritten
        else:
            self._get = rows.get
            self._overwritten = ()

        self._tree = Tree(trees[name], self._get, {}, rows.fail) if name in trees else None

    def is_current(self) -> bool:
        """Tell whether a new reader would certainly have the same rows."""
        identity_map = self._table._identity_map
        is_unsaved = self._name and identity_map and identity_map.has_unsaved(self._table._key)
        return not (is_unsaved or self._overwritten)

    def may_be_torn(self) -> bool:
        """Tell whether the reader may be inconsistent, because the call that made it has ended.

        The reader keeps the table's index as it was during that call. If the call was rolled back,
        this index may refer to rows that no longer exist.
        """
        return bool(self._overwritten) and not self._table._rows.has_savepoint

    def may_lack_rows(self) -> bool:
        """Tell whether rows of the table may have been deleted since the reader was made."""
        return self._table._key in self._overwritten

    def entries(self, spans: Spans, reverse: bool) -> Iterator[bytes]:
        """Iterate over the index entries within `spans`, which are `[start, stop)` intervals."""
        if (tree := self._tree) is None:
            return iter(())
        if len(spans) == 1:
            start, stop = spans[0]
            return tree.walk(start, stop, reverse=reverse)
        return chain(
            *(tree.walk(*span, reverse=reverse) for span in spans[:: -1 if reverse else 1])
        )

    def skip(self, spans: Spans, most: int, reverse: bool) -> tuple[int, bytes | None]:
        """Skip up to `most` rows; return how many were skipped, and the entry of the next one."""
        if (tree := self._tree) is None:
            return 0, None

        if self._overwritten and self.may_lack_rows():
            rows = self.read([self.entries(spans, reverse)], PACKED)
            return sum(1 for _ in islice(rows, most)), next(rows, [None])[0]

        skipped = 0
        for start, stop in spans[::-1] if reverse else spans:
            count, entry = tree.skip(start, stop, most - skipped, reverse)
            skipped += count
            if entry is not None:
                return skipped, entry

        return skipped, None

    def read(self, waiting: list[Any], form: Form) -> Iterator[Any]:
        """Yield the row of each index entry in `waiting[0]`, in the form that `form` names.

        Rows that were deleted since the reader was made are skipped. The entries are wrapped in a
        list so that `len(selection)` can count and replace them before the first row is read.
        Reading the first row empties `waiting`.
        """
        entries: Iterable[bytes] = waiting[0]
        waiting.clear()

        table = self._table
        name = self._name
        items = self._items
        header = table._key
        overwritten = self._overwritten
        get = table._rows.get
        prefix = items + b"k"
        key_in = table._keys.unpack
        value_in = table._value

        # This loop runs for every row, so `sort_key_in` and `item_key` are inlined for speed.
        for entry in entries:
            sort = entry[-2 - (entry[-2] << 8 | entry[-1]) : -2] if name else entry
            place = prefix + sort if len(sort) <= layout.LONGEST_IDENTITY else item_key(items, sort)
            if header not in overwritten:
                row = get(place)
            elif (row := table._rows.get(place)) is None or table._trees()[0].get("") != items:
                continue

            key, value = item = decode_prefix(row or table._present(row))
            if form is ITEMS:
                yield key_in(key), value_in(sort, value)
            elif form is VALUES:
                yield value_in(sort, value)
            elif form is KEYS:
                yield key_in(key)
            elif form is PAGED:
                yield entry, key_in(key), value_in(sort, value)
            else:
                yield entry, sort, item

    def entries_of(self, key: object) -> list[bytes]:
        """Return the entries that the row with this key has in the reader's tree."""
        table = self._table
        name = self._name
        sort, row = table._find(key)
        if row is not None and self._overwritten:
            is_same = table._trees()[0].get("") == self._items
            row = self._get(item_key(self._items, sort)) if is_same else None

        if row is None or self._tree is None:
            return []
        if not name:
            return [sort]

        sort_keys = table._index_keys(decode_prefix(row)[1], [name])[name]
        return [index_entry(fields, sort) for fields in sort_keys]


def item_key(prefix: bytes, sort: bytes) -> bytes:
    """Return the key of the row that stores a table's item.

    `prefix` is the prefix of the tree that orders the table's keys, and `sort` is the sort key of
    the item's key.
    """
    return prefix + b"k" + layout.shortened(sort)


def index_entry(fields: bytes, sort: bytes) -> bytes:
    """Return the entry of a row in an index, given the sort keys of its fields and of its key."""
    return fields + sort + len(sort).to_bytes(2, "big")


def sort_key_in(entry: bytes) -> bytes:
    """Return the sort key of the row that an entry of an index belongs to."""
    return entry[-2 - int.from_bytes(entry[-2:], "big") : -2]
