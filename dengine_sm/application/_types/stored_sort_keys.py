"""Computes sort keys from encoded data and stored shapes, without the application's classes.

The running code's types may differ from the stored ones. For example, older code has to maintain an
index on a field that it does not know. And a named tuple sorts by its stored fields, even if its
class now has other fields.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import attrs

from dengine_sm.application._types import enums
from dengine_sm.application._types.enums import SortValues
from dengine_sm.application._types.scalars import SCALARS
from dengine_sm.application._types.shapes import (
    CollectionShape,
    RecordShape,
    ScalarShape,
    Shape,
    UnionShape,
)
from dengine_sm.application._types.sort_keys import Member, Parsed, parse, sort_key
from dengine_sm.application._types.widening import widened

_SCALARS = {cls.__name__: codec for cls, codec in SCALARS.items()}
_DEEPEST = 10
"""The depth at which the search for named tuples stops; no sortable type is nested this deeply."""
SEVERAL = ("list of any", "set of any", "frozenset of any")
"""The kinds of fields for which an index has one entry per item."""


def key_of(value: Any, values: SortValues) -> bytes:
    """Return the sort key of a value in which `Member` objects stand for enum members.

    `sortable_at` returns such values, and `values` says what each enum member sorts as.
    """
    return sort_key(_by_value(value, values) if values else value)


def _by_value(value: Any, values: SortValues) -> Any:
    if isinstance(value, tuple):
        return tuple(_by_value(item, values) for item in value)
    return enums.sortable(value, values) if isinstance(value, Member) else value


def sortable_at(shape: Shape, data: Any, path: Sequence[str] = ()) -> Any:
    """Return the field at `path` in encoded data as a sortable value; None if it is missing.

    No class of the application is needed: an enum member becomes a `Member`.
    """
    shape, data = shape.resolve(data)
    if shape.kind == "JSON":
        data = data["j"] if type(data) is dict else data
        for name in path:
            data = data.get(name) if type(data) is dict else None
        return data

    if not path:
        return None if data is None else _sortable(shape, data)

    if isinstance(shape, RecordShape) and path[0] in shape.fields:
        inner = data[path[0]] if path[0] in data else shape.fills.get(path[0])
        return None if inner is None else sortable_at(shape.fields[path[0]], inner, path[1:])

    if isinstance(shape, CollectionShape) and shape.kind == "dict of any":
        for key, inner in data:
            if key == path[0]:
                return sortable_at(shape.parts[1], inner, path[1:])

    return None


def _sortable(shape: Shape, data: Any) -> Any:
    kind = shape.value_kind
    if kind in _SCALARS:
        return _SCALARS[kind].decode(widened(kind, data))
    if kind == "enum":
        return Member(data, shape.name)

    if kind == "flag":
        names = [bit for bit in data if type(bit) is str]
        return Member((sum(data[len(names) :]), *names), shape.name)

    if kind == "literal":
        return Member(*data["e"].split(".", 1)[::-1]) if type(data) is dict else data

    if kind in SEVERAL or kind.startswith("tuple of"):
        items = [sortable_at(part, item) for _, part, item in shape.children(data)]
        return items if kind in SEVERAL else tuple(items)

    if isinstance(shape, RecordShape) and kind == "named tuple":
        return tuple(sortable_at(shape, data, [name]) for name in shape.order)

    # A subclass of `str` stores its text in a list.
    is_text = isinstance(shape, ScalarShape) and not shape.other and type(data) is list
    return data[0] if is_text else data


@attrs.frozen
class Tuples:
    """Describes where a sort key has named tuples, and which fields they have.

    A sort key holds a named tuple's fields by position, so it changes if fields are added or
    reordered. Given the old and the new description, `refit` converts a sort key. One instance
    describes one tuple, and its `parts` describe the tuples within it.
    """

    parts: tuple[Tuples | None, ...]
    names: tuple[str, ...] = ()
    """The stored names of the fields; a plain tuple has none."""
    is_open: bool = False
    fills: dict[str, Parsed] = attrs.field(factory=dict, eq=False)
    """The sort keys of the defaults of fields that were added."""
    name: str = attrs.field(default="", eq=False)
    is_ambiguous: bool = False
    """Whether this place in the sort key is a union of several kinds of tuple, which `parts` lists.
    A sort key does not show which of them it holds, so `refit` leaves it unchanged.
    """

    @classmethod
    def at(cls, shape: Shape, paths: Sequence[Sequence[str]], values: SortValues) -> Tuples | None:
        """Describe the named tuples in the sort keys of an index; None if there are none.

        `shape` is the shape of the indexed values, and `paths` are the indexed fields. Without
        paths, the whole value is the sort key. `values` says what enum members sort as.
        """
        parts = tuple(cls._among([*shapes_at(shape, path)], values) for path in paths or [()])
        return cls(parts) if len(parts) > 1 and any(parts) else parts[0]

    @classmethod
    def _among(cls, shapes: Sequence[Shape], values: SortValues, depth: int = 0) -> Tuples | None:
        candidates = []
        for shape in shapes if depth < _DEEPEST else ():
            names: tuple[str, ...] = ()
            fills: dict[str, Parsed] = {}
            inner = [*shape.inner()]
            if isinstance(shape, RecordShape):
                names = tuple(shape.order)
                inner = [shape.fields[name] for name in shape.order]
                fills = _fills_of(shape, values) if names else {}
            if inner:
                parts = tuple(
                    cls._among([*shapes_at(part, ())], values, depth + 1) for part in inner
                )
                candidates.append(
                    cls(parts, names, shape.kind == "tuple of any", fills, shape.name)
                )

        if not any(tuples.names or any(tuples.parts) for tuples in candidates):
            return None
        return (
            candidates[0] if len({*candidates}) == 1 else cls(tuple(candidates), is_ambiguous=True)
        )

    def refit(self, key: Parsed, source: Tuples | None) -> Parsed:
        """Convert a sort key from another version of its named tuples to the version in `self`.

        Fields are reordered by name, and missing fields get their defaults.

        Args:
            key: the parsed sort key.
            source: describes the version that `key` has. None stands for the version in `self`,
                except that the fields which were added last may be missing.
        """
        if isinstance(key, bytes) or self.is_ambiguous or (source and source.is_ambiguous):
            return key

        names = self.names[: len(key)] if source is None else source.names
        # A plain tuple is converted item by item. So is the bound of a range query, which may have
        # only the first items of a named tuple.
        if not self.names or len(key) != len(names):
            return [self._part(index, index, item, source) for index, item in enumerate(key)]

        items = {**self.fills}
        for index, (name, item) in enumerate(zip(names, key, strict=True)):
            if name in self.names:
                items[name] = self._part(self.names.index(name), index, item, source)
            # Only `source` has this field, because it is not deployed yet. A value other than the
            # default is kept, so that the result matches no stored key.
            elif source and item != source.fills.get(name):
                items[name] = item

        ordered = [items.pop(name) for name in self.names if name in items]
        return [*ordered, *items.values()]

    def _part(self, at: int, source_at: int, item: Parsed, source: Tuples | None) -> Parsed:
        target = self._item(at)
        other = source and source._item(source_at)
        return target.refit(item, other) if target and (other or source is None) else item

    def _item(self, at: int) -> Tuples | None:
        if self.is_open:
            return self.parts[0]
        return self.parts[at] if at < len(self.parts) else None

    def all(self) -> Iterator[Tuples]:
        """Yield this tuple, and those within it."""
        yield self
        for part in filter(None, self.parts):
            yield from part.all()

    def has_fills(self) -> bool:
        """Tell whether a named tuple in the sort key has gained fields since it was first stored.

        Sort keys that were stored before then lack these fields.
        """
        return any(tuples.fills for tuples in self.all())


def _fills_of(shape: RecordShape, values: SortValues) -> dict[str, Parsed]:
    added = shape.fills.keys() & shape.fields.keys()
    return {name: parse(key_of(sortable_at(shape, {}, [name]), values))[0] for name in added}


def shapes_at(shape: Shape, path: Sequence[str]) -> Iterator[Shape]:
    """Yield the shapes that the field at `path` may have, one for each member of a union.

    For a list or set, the shape of its items is yielded.
    """
    if isinstance(shape, UnionShape) or (not path and shape.kind in SEVERAL):
        for part in shape.inner():
            yield from shapes_at(part, path)
    elif not path:
        yield shape
    elif isinstance(shape, RecordShape) and path[0] in shape.fields:
        yield from shapes_at(shape.fields[path[0]], path[1:])
