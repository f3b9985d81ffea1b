"""Leaves out the fields that `Field(exclude=...)` marks on classes that are not pydantic classes.

A `TypedDict` is a plain `dict` at run time, so only the declared type tells what to leave out.
"""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from typing import Any

from dengine_sm._base.text.json_text import dumps
from dengine_sm.application._json.writing import json_of, object_or_pairs
from dengine_sm.application._types import records
from dengine_sm.application._types.pydantic_rules import is_pydantic
from dengine_sm.application._types.structures import NamedItems, Record, Structure
from dengine_sm.application._types.values import Collection, OneOf, Type, call_codec
from dengine_sm.application._types.wire_compat import _mapped


def without_excluded(type_: Type, value: Any) -> Any:
    """Return a result without the fields that `exclude` or `exclude_if` hides, at any depth.

    A dataclass or attrs instance becomes a `dict` if its type declares such a field at any depth.
    Instances of pydantic's own classes stay as they are, because pydantic omits their fields.
    """
    if not _has_exclusions(type_):
        return value
    if isinstance(type_, OneOf):
        return _of_union(type_, value)
    if isinstance(type_, Collection):
        return _of_collection(type_, value)

    assert isinstance(type_, Structure)
    if isinstance(type_, NamedItems):
        return tuple.__new__(type_.cls, map(without_excluded, type_.fields.values(), value))

    items = records.values_of(value) if isinstance(type_, Record) else value
    kept: dict[str, Any] = {}
    for name, item in items.items():
        is_excluded = type_.exclusions.get(name)
        if not (is_excluded and is_excluded(item)):
            kept[name] = without_excluded(type_.fields[name], item)
    return kept


def with_numbers(type_: Type, value: Any) -> Any:
    """Return a value with 0 or 1 in place of each bool whose annotation is `int` or `float`.

    Python accepts `True` as a number, but JSON Schema does not.
    """
    codec = call_codec(type_)
    replaced = []

    def converted(part: Type, data: Any) -> Any:
        if type(data) is bool and part.kind in ("int", "float"):
            data = int(data)
            replaced.append(data)
        return _mapped(part, data, converted)

    data = converted(type_, codec.encode(value))
    return codec.decode(data) if replaced else value


@lru_cache(1024)
def _has_exclusions(type_: Type) -> bool:
    if isinstance(type_, Structure) and is_pydantic(type_.cls):  # pydantic omits them itself
        return False
    return any(isinstance(part, Structure) and part.exclusions for part in type_.reachable())


def _of_union(type_: OneOf, value: Any) -> Any:
    members = [part for part in type_.parts if type(value) in part.classes]
    for member in members[:-1]:
        with suppress(TypeError):
            call_codec(member).encode(value)
            members = [member]
            break
    return without_excluded(members[-1], value) if members else value


def _of_collection(type_: Collection, value: Any) -> Any:
    first = type_.parts[0]
    last = type_.parts[-1]
    if type_.cls is dict:
        if not _has_exclusions(first):
            return {key: without_excluded(last, item) for key, item in value.items()}
        pairs = [
            [json_of(without_excluded(first, key)), without_excluded(last, item)]
            for key, item in value.items()
        ]
        return object_or_pairs(pairs)

    if not type_.is_open:
        return [*map(without_excluded, type_.parts, value)]

    items = [without_excluded(first, item) for item in value]
    is_set = type_.cls in (set, frozenset)
    return sorted(items, key=lambda item: dumps(json_of(item))) if is_set else items
