"""Finds the fields of records within a `Type`, as `field_paths.py` does within a shape."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from dengine_sm.application._types.base import Type
from dengine_sm.application._types.shapes import closure
from dengine_sm.application._types.structures import Structure


class RecordField(NamedTuple):
    """One field of a record, given by its name in the class."""

    record: Structure
    name: str

    @property
    def key(self) -> str:
        """The stored name of the field."""
        return self.record.keys[self.name]

    @property
    def type(self) -> Type:
        """The type of the field's values."""
        return self.record.attributes[self.name]


def types_at(type_: Type, path: Sequence[str]) -> list[Type]:
    """Return the types at a path of stored names; a path through a union may have several."""
    return [field.type for field in fields_at(type_, path)] if path else [type_]


def records_in(type_: Type, path: Sequence[str] = ()) -> list[Structure]:
    """Return the types of the outermost records in the field at `path`.

    For a field `list[User | None]`, that is the type of `User`. With an empty path, the records are
    looked for in `type_` itself.
    """
    records: list[Structure] = []
    for start in types_at(type_, path):
        reached = closure(start, lambda inner: () if isinstance(inner, Structure) else inner.parts)
        records += [part for part in reached if isinstance(part, Structure)]
    return records


def fields_at(type_: Type, path: Sequence[str]) -> list[RecordField]:
    """Return the record fields that a non-empty path of stored names leads to."""
    return [
        RecordField(record, name)
        for record in records_in(type_, path[:-1])
        for name, key in record.keys.items()
        if key == path[-1]
    ]


def lost_fields(
    old: Type, new: Type, *, counts_dropped: bool = False
) -> Iterator[tuple[RecordField, Structure]]:
    """Yield the record fields, at any depth, that the type `old` has and the type `new` lacks.

    Each item is the field, and the record that is at the same place in `new`. A field that this
    record lists in `__dropped__` is left out, unless `counts_dropped` is set.
    """
    pairs = deque(_counterparts(old, new))
    seen: set[tuple[Structure, Structure]] = set()
    while pairs:
        before, after = pair = pairs.popleft()
        for name in () if pair in seen else before.fields:
            field = RecordField(before, name)
            if kept_fields := fields_at(after, [field.key]):
                pairs += _counterparts(field.type, kept_fields[0].type)
            elif counts_dropped or field.key not in after.dropped:
                yield field, after
        seen.add(pair)


def _counterparts(old: Type, new: Type) -> list[tuple[Structure, Structure]]:
    """Pair each outermost record of `old` with its namesake among those of `new`.

    A record without a namesake is paired with every outermost record of `new`.
    """
    successors = records_in(new)
    pairs: list[tuple[Structure, Structure]] = []
    for before in records_in(old):
        namesakes = [record for record in successors if record.name == before.name]
        pairs += [(before, after) for after in namesakes or successors]
    return pairs
