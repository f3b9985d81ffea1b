"""Converts configuration values to the types that only the options of plugins may have.

These are types that no setting of the node itself has, such as `timedelta`, sets and unions.

`_structuring.py` registers these functions as hooks of cattrs. Each raises `ValueError` for a value
that does not fit, and never guesses: text is not split into characters, and a duration needs a
unit.
"""

from __future__ import annotations

import dataclasses
import functools
import os
import typing
from collections import abc, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import PurePath
from types import NoneType, UnionType
from typing import Any, TypeAlias, TypeGuard
from uuid import UUID

import attrs

from dengine_sm._base.text import inputs
from dengine_sm._base.text.password_masking import observed_text

Annotation: TypeAlias = Any
"""The type of a field as its author wrote it, such as `list[int] | None`."""
Hook: TypeAlias = Callable[[Any, Annotation], Any]
"""Converts a value of a configuration to a type."""

_EXACT_DIGITS = 15
"""A float keeps this many decimal digits of the number that was written."""

COLLECTIONS: Mapping[object, Callable[[list[Any]], object]] = {
    set: set,
    frozenset: frozenset,
    deque: deque,
    abc.MutableSet: set,
    abc.Set: frozenset,
    abc.MutableSequence: list,
    abc.Sequence: tuple,
    abc.Collection: tuple,
    abc.Iterable: tuple,
}
"""The class that is built for each kind of collection other than a list, a tuple or a dict."""
PATHS = (os.PathLike, PurePath)

REMEDY = "declare it as str, and convert that text in its own code"


def has_fields(cls: object) -> TypeGuard[type]:
    """Tell whether an object is an attrs class or a dataclass, and so can declare options."""
    return isinstance(cls, type) and (attrs.has(cls) or dataclasses.is_dataclass(cls))


def fields_of(cls: type) -> tuple[attrs.Attribute[Any], ...]:
    """Return the fields of an attrs class or a dataclass as attrs has them, with resolved types.

    Raises:
        NameError: an annotation names something that is not imported at run time.
    """
    if not attrs.has(cls):
        cls = _as_attrs_class(cls)
    elif any(isinstance(field.type, str) for field in attrs.fields(cls)):
        attrs.resolve_types(cls)
    return tuple(attrs.fields(cls))


@functools.lru_cache(256)
def _as_attrs_class(cls: type) -> type:
    """Return an attrs class that has the fields of a dataclass."""
    types = typing.get_type_hints(cls)
    fields = {
        field.name: attrs.field(
            default=_default_of(field),
            type=types[field.name],
            init=field.init,
            repr=field.repr,
            metadata=field.metadata,
        )
        for field in dataclasses.fields(cls)
    }
    return attrs.make_class(cls.__name__, fields, kw_only=True, init=False)


def _default_of(field: dataclasses.Field[Any]) -> Any:
    if field.default_factory is not dataclasses.MISSING:
        return attrs.Factory(field.default_factory)
    return attrs.NOTHING if field.default is dataclasses.MISSING else field.default


def origin_of(type_: Annotation) -> Any:
    """Return a type without its parameters, such as `list` for `list[int]`."""
    return typing.get_origin(type_) or type_


def parts_of(type_: Annotation) -> Iterator[Annotation]:
    """Yield a type, and all types in its parameters."""
    yield type_

    origin = origin_of(type_)
    arguments = typing.get_args(type_)
    if origin is typing.Annotated:
        arguments = arguments[:1]
    elif origin in (typing.Literal, abc.Callable, type):
        arguments = ()

    for argument in arguments:
        if argument not in (..., NoneType):
            yield from parts_of(argument)


def name_of(type_: Annotation) -> str:
    """Return a type as a message shows it."""
    return type_.__name__ if isinstance(type_, type) else str(type_)


# Types that are written as text


def _duration(value: object) -> timedelta:
    if not isinstance(value, str | time):  # TOML reads 01:30:00 as a time
        raise ValueError(f"expected a duration with a unit, such as '30s', {observed_text(value)}")
    return timedelta(seconds=float(inputs.duration(str(value), unit=None)))


def _decimal(value: object) -> Decimal:
    with suppress(ArithmeticError):
        if isinstance(value, str) or type(value) is int:
            return Decimal(value)
        if (
            isinstance(value, float)
            and len(Decimal(repr(value)).as_tuple().digits) <= _EXACT_DIGITS
        ):
            return Decimal(repr(value))
    raise ValueError(f"expected a number, in quotes if it is long, {observed_text(value)}")


def _from_text(parse: Callable[[str], object], example: str) -> Callable[[object], object]:
    def read(value: object) -> object:
        if isinstance(value, str):
            with suppress(ValueError):
                return parse(value)
        raise ValueError(f"expected a value such as {example!r}, {observed_text(value)}")

    return read


TEXT_TYPES: Mapping[object, Callable[[object], object]] = {
    timedelta: _duration,
    Decimal: _decimal,
    date: _from_text(date.fromisoformat, "2030-01-31"),
    time: _from_text(time.fromisoformat, "14:05:00"),
    datetime: _from_text(datetime.fromisoformat, "2030-01-31 14:05+01:00"),
    UUID: _from_text(UUID, str(UUID(int=1))),
}


def is_text_type(type_: Annotation) -> bool:
    """Tell whether a type is written as text in a configuration, as a duration or a UUID is."""
    return isinstance(type_, type) and type_ in TEXT_TYPES


def read_text_type(value: object, type_: Annotation) -> object:
    """Convert a configuration value to a duration, a decimal number, a date, a time or a UUID."""
    return value if type(value) is type_ else TEXT_TYPES[type_](value)


# Tables


def read_table(value: Any, _: Annotation) -> dict[Any, Any]:
    """Convert a configuration value to a `dict`, for a field that is annotated as plain `dict`.

    A list of pairs is accepted too. A list with a text in it is refused, because `dict()` would
    take a text of two characters for a key and a value.
    """
    if not isinstance(value, Mapping) and any(isinstance(item, str) for item in value):
        raise ValueError(f"expected a table, {observed_text(value)}")
    return dict(value)


def is_numbered_table(type_: Annotation) -> bool:
    """Tell whether a type is a mapping with integers as its keys, which TOML writes as text."""
    return origin_of(type_) in (dict, abc.Mapping) and typing.get_args(type_)[:1] == (int,)


def read_numbered_table(read: Hook, value: object, type_: Annotation) -> dict[int, object]:
    """Read a mapping with integers as its keys, as `is_numbered_table` recognizes it."""
    if not isinstance(value, Mapping):
        raise ValueError(f"expected a table, {observed_text(value)}")

    _, item_type = typing.get_args(type_)
    keys = [int(key) if isinstance(key, str) else read(key, int) for key in value]
    return {key: read(item, item_type) for key, item in zip(keys, value.values(), strict=True)}


# Unions


def is_mixed_union(type_: Annotation) -> bool:
    """Tell whether a type is a union that cattrs cannot read, such as `int | str`.

    cattrs reads `X | None`, and tells several classes apart by their fields.
    """
    if origin_of(type_) not in (typing.Union, UnionType):
        return False

    members = [member for member in typing.get_args(type_) if member is not NoneType]
    are_classes = all(attrs.has(member) or dataclasses.is_dataclass(member) for member in members)
    return len(members) > 1 and not are_classes


def read_union(read: Hook, value: object, type_: Annotation) -> object:
    """Convert a value to the first member of a union that fits; try the value's own type first."""
    members = typing.get_args(type_)
    if value is None and NoneType in members:
        return None

    def rank(member: Annotation) -> tuple[bool, bool]:
        # `bool` comes last, because it also takes 1 and 0.
        return origin_of(member) is not type(value), member is bool

    for member in sorted(members, key=rank):
        if member is not NoneType:
            with suppress(Exception):
                return read(value, member)

    expected = " or ".join(name_of(member) for member in members if member is not NoneType)
    raise ValueError(f"expected {expected}, {observed_text(value)}")


# Any other type


def read_object(value: object, type_: Annotation) -> object:
    """Check a value of a type that no file can express, and that only a program can pass.

    The value is accepted only if it already is an instance of that type.
    """
    with suppress(TypeError):  # the type is no class
        if isinstance(value, origin_of(type_)):
            return value
    raise ValueError(f"no configuration can give a {name_of(type_)}; the plugin has to {REMEDY}")
