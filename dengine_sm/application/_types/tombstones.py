"""Marks the migrated fields in an answer, so that a caller with old code gets no default."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import chain, cycle
from typing import Any

from dengine_sm.application._types.base import Type
from dengine_sm.application._types.kinds import Collection, OneOf
from dengine_sm.application._types.moved_fields import TOMBSTONES, moved_in
from dengine_sm.application._types.shapes import member_in
from dengine_sm.application._types.structures import Structure


@lru_cache(4096)
def migrated_records(type_: Type) -> frozenset[Structure]:
    """Return the records within a type that have lost a field; a new migration clears the cache."""
    records = [one for one in type_.reachable() if isinstance(one, Structure)]
    return frozenset(one for one in records if moved_in(one.cls).removed)


def add(type_: Type, data: object) -> None:
    """Put tombstones into encoded data. One record of each class suffices to fail the answer."""
    for record, fields in _first_records(type_, data, {*migrated_records(type_)}):
        for key, removed in moved_in(record.cls).removed.items():
            fields[key] = removed.tombstone


def remove(type_: Type, data: object) -> None:
    """Undo `add`, so that a caller with the same code decodes the answer at its first attempt."""
    for record, fields in _first_records(type_, data, {*migrated_records(type_)}):
        for key in moved_in(record.cls).removed:
            if fields.get(key) in TOMBSTONES:
                del fields[key]


def _first_records(
    type_: Type, data: object, wanted: set[Structure]
) -> Iterator[tuple[Structure, dict[str, object]]]:
    """Yield the data of the first value of each wanted record, and take that from `wanted`."""
    if isinstance(type_, Structure) and type_ in wanted and type(data) is dict:
        wanted.remove(type_)
        yield type_, data

    for part, inner in _parts(type_, data) if wanted else ():
        if wanted.isdisjoint(migrated_records(type_)):
            return
        if migrated_records(part):
            yield from _first_records(part, inner, wanted)


def _parts(type_: Type, data: Any) -> Iterable[tuple[Type, object]]:
    if isinstance(type_, OneOf):
        name, inner = member_in(data, type_.only)
        return [(type_.members[name], inner)] if name in type_.members else []
    if isinstance(type_, Structure) and type(data) is dict:
        return [(type_.attributes[name], data.get(key)) for name, key in type_.keys.items()]
    if isinstance(type_, Collection) and type(data) is list:
        return zip(cycle(type_.parts), chain.from_iterable(data) if type_.cls is dict else data)
    return []
