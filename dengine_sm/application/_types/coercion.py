"""Converts a value to the exact classes of its annotation, where that loses no data."""

from __future__ import annotations

from collections.abc import ItemsView, Mapping, MappingView, Set
from contextlib import suppress
from copy import copy
from datetime import timedelta
from decimal import Decimal
from itertools import repeat
from typing import Any

from dengine_sm.application._types.base import Type
from dengine_sm.application._types.kinds import Collection, Document, OneOf, Scalar
from dengine_sm.application._types.structures import NamedItems, Structure, TypedKeys
from dengine_sm.application._types.subclasses import plain_value
from dengine_sm.application._types.values import call_codec


@MappingView.register
class Selected(list[Any]):
    """A list of the keys or values that were selected from a `Table`.

    Unlike a plain list, it is also accepted where the annotation is a tuple or a set.
    """


@ItemsView.register
class SelectedPairs(Selected):
    """A list of the `(key, value)` pairs that were selected from a `Table`.

    Unlike a plain list, it is also accepted where the annotation is a tuple, a set or a dict.
    """


_STANDS_FOR: dict[type, tuple[type, ...]] = {
    list: (list, MappingView),
    tuple: (tuple, Selected),
    set: (Set, MappingView),
    frozenset: (Set, Selected),
}


def coerced(type_: Type, value: Any) -> Any:
    """Convert a value to the exact classes of a type, such as a `Counter` to a `dict`.

    A part that cannot be converted without loss stays as it is, for the codec to refuse.
    """
    if isinstance(type_, Scalar):
        return _scalar(type_.cls, value)
    if isinstance(type_, Collection):
        return _collection(type_, value)
    if isinstance(type_, Structure):
        return _structure(type_, value)

    if isinstance(type_, Document):
        if isinstance(value, Mapping):
            return {plain_value(key): coerced(type_, item) for key, item in value.items()}
        is_array = isinstance(value, _STANDS_FOR[list])
        return [coerced(type_, item) for item in value] if is_array else plain_value(value)

    if isinstance(type_, OneOf):
        for member in sorted(type_.parts, key=lambda part: type(value) not in part.classes):
            with suppress(TypeError):
                converted = coerced(member, value)
                call_codec(member).encode(converted)
                return converted

    return value


def _scalar(cls: type, value: Any) -> Any:
    """Convert a value to the scalar class `cls`, where that loses no data.

    An instance of a subclass of `str`, `int`, `float` or `bytes`, such as a `StrEnum` member,
    becomes a plain value. An `int` is converted for a `Decimal`. So is 0 for a `timedelta`, because
    `sum` returns 0 for no items.
    """
    if type(value) is int and (cls is Decimal or (cls is timedelta and value == 0)):
        return cls(value)
    return plain_value(value)


def _collection(type_: Collection, value: Any) -> Any:
    cls = type_.cls
    parts = type_.parts
    if cls is dict and isinstance(value, Mapping | ItemsView):
        pairs = value.items() if isinstance(value, Mapping) else value
        return {coerced(parts[0], key): coerced(parts[1], item) for key, item in pairs}
    if isinstance(value, _STANDS_FOR.get(cls, ())) or type_.also_takes(type(value)):
        items: Any = value
        if type_.is_open or len(items) == len(parts):
            return cls(map(coerced, repeat(parts[0]) if type_.is_open else parts, items))
    return value


def _structure(type_: Structure, value: Any) -> Any:
    """Convert the fields of a record, named tuple or typed dict to their exact classes.

    An instance of a subclass is returned unchanged, because it may have more fields.
    """
    with suppress(TypeError):
        call_codec(type_).encode(value)
        # The value fits already. A copy of it would lose the stored fields that only newer code
        # knows.
        return value

    fields = type_.fields
    if isinstance(type_, TypedKeys) and isinstance(value, Mapping):
        return {key: coerced(fields[key], value[key]) if key in fields else None for key in value}
    if type(value) not in type_.classes:
        return value
    if isinstance(type_, NamedItems):
        return value._make(map(coerced, fields.values(), value))

    record = copy(value)
    for name, field in fields.items():
        object.__setattr__(record, name, coerced(field, getattr(value, name)))
    return record
