"""Keeps a caller with old code from reading a default for a field that a migration has removed.

The answer to a call gets a *tombstone* in place of the removed field. That is a value which the
field's old type refuses, so a caller whose class still has the field fails to decode the answer.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from itertools import chain, islice
from typing import Any, TypeAlias

from dengine_sm.application._types.base import Type
from dengine_sm.application._types.kinds import Collection, OneOf
from dengine_sm.application._types.moved_fields import is_tombstone, moved_in
from dengine_sm.application._types.shapes import member_in
from dengine_sm.application._types.structures import Structure

_Path: TypeAlias = tuple[int, ...]
"""The path to a part of a type: the part's position in `Type.parts` at each level."""


@lru_cache(4096)
def migrated_records(type_: Type) -> frozenset[Structure]:
    """Return the records within a type from which a migration has removed a field.

    A new migration clears this function's cache.
    """
    records = [part for part in type_.reachable() if isinstance(part, Structure)]
    return frozenset(record for record in records if moved_in(record.cls).removed)


def add(type_: Type, data: object) -> None:
    """Put tombstones for the removed fields into the encoded data of an answer, in place.

    Of the records at one path, such as the items of a list, only the first gets tombstones. That is
    enough to make a caller with old code fail.
    """
    for record, fields in _FirstRecords(type_, data).found.values():
        for key, removed in moved_in(record.cls).removed.items():
            fields[key] = removed.tombstone


def remove(type_: Type, data: object) -> None:
    """Remove the tombstones that `add` has put into the encoded data of an answer.

    A caller with the same code as the node can then decode the answer directly, and need not fall
    back on `wire_compat.fitted`.
    """
    for record, fields in _FirstRecords(type_, data).found.values():
        for key in moved_in(record.cls).removed:
            if is_tombstone(fields.get(key)):
                del fields[key]


class _FirstRecords:
    """Finds, in encoded data, the first record at each path whose class has lost a migrated field.

    One record in the whole answer would not be enough, because old code may read only some paths.
    """

    def __init__(self, type_: Type, data: object) -> None:
        self.found: dict[_Path, tuple[Structure, dict[str, object]]] = {}
        self._complete: set[_Path] = set()
        """The paths below which all records were found, so that the rest of a list is skipped."""
        self._search(type_, data, ())

    def _search(self, type_: Type, data: object, path: _Path) -> bool:
        """Add the records in `data` to `found`; tell whether all paths below `path` have one."""
        if isinstance(type_, Structure):
            if type(data) is not dict:
                return False
            if type_ in migrated_records(type_):
                self.found.setdefault(path, (type_, data))

        is_complete = True
        for number, part in enumerate(type_.parts):
            if migrated_records(part) and (inner := (*path, number)) not in self._complete:
                values = _values_of_part(type_, number, data)
                is_complete &= any(self._search(part, value, inner) for value in values)
        if is_complete:
            self._complete.add(path)
        return is_complete


def _values_of_part(type_: Type, number: int, data: Any) -> Iterable[object]:
    """Return the values that encoded data has for the part `type_.parts[number]`."""
    if isinstance(type_, OneOf):
        name, inner = member_in(data, type_.only)
        return [inner] if type_.members.get(name or "") is type_.parts[number] else []
    if isinstance(type_, Structure):
        return [data.get(type_.keys[[*type_.attributes][number]])]
    if not isinstance(type_, Collection) or type(data) is not list:
        return []

    items = chain.from_iterable(data) if type_.cls is dict else data
    return islice(items, number, None, len(type_.parts))
