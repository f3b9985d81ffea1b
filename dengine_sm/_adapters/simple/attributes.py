"""Lists the attributes of an author's object, and tells what kind of value each of them holds."""

from __future__ import annotations

import array
import inspect
import io
import random
import sys
from collections import Counter, defaultdict, deque
from collections.abc import Iterable
from contextlib import suppress
from datetime import date, time, timedelta
from enum import Enum
from functools import cached_property, lru_cache
from numbers import Number
from pathlib import PurePath
from types import FunctionType, MethodType, ModuleType
from typing import Any
from uuid import UUID

SCALARS = Number, str, bytes, date, time, timedelta, Enum, UUID, PurePath, range, type(None)
"""The types whose values never change."""
_OPAQUE = type, ModuleType, FunctionType, MethodType, random.Random, io.IOBase, array.array
"""The types whose attributes say nothing about their content."""
_NO_STATE = {"asyncio", "concurrent", "dengine_sm", "logging", "sqlite3", "threading", "weakref"}
"""The packages whose objects belong to the process, and not to a machine's state."""

_BARE_CONTAINERS = {dict, defaultdict, set, frozenset, list, tuple, deque}


class Kind(Enum):
    """How a value holds other values."""

    MAPPING = "mapping"
    SET = "set"
    SEQUENCE = "sequence"
    OBJECT = "object"


def slots_of(cls: type) -> list[str]:
    """Return the names of the attributes that `vars` omits: slots, and pydantic's private ones."""
    names = {name for base in cls.__mro__ for name in [*vars(base)] if not name.startswith("__")}
    slots = [name for name in names if inspect.ismemberdescriptor(getattr(cls, name, None))]
    return sorted([*slots, *getattr(cls, "__private_attributes__", ())])


def attributes_of(machine: object) -> dict[str, Any]:
    """Return `vars(machine)` together with the slots that have a value."""
    slots = [name for name in slots_of(type(machine)) if hasattr(machine, name)]
    return {**getattr(machine, "__dict__", {}), **{name: getattr(machine, name) for name in slots}}


@lru_cache(maxsize=256)
def is_scalar(cls: type) -> bool:
    """Tell whether a class is one of the `SCALARS`, and `==` may compare its values."""
    return not has_authors_eq(cls) and issubclass(cls, SCALARS)


def are_scalars(values: Iterable[object]) -> bool:
    """Tell whether `is_scalar` holds for all values, without a call for each of them."""
    return all(map(is_scalar, {*map(type, values)}))


def is_plain_counter(value: object) -> bool:
    """Tell whether a value is a `Counter` whose counts are scalars, so that zeros can be told."""
    return isinstance(value, Counter) and are_scalars(dict.values(value))


@lru_cache(maxsize=256)
def has_authors_eq(cls: type) -> bool:
    """Tell whether `==` or `!=` would run Python code from outside the standard library.

    Such code may ignore a part of the value, raise, or change the state.
    """
    for method in cls.__eq__, cls.__ne__:
        if isinstance(method, FunctionType):
            package = str(method.__module__).partition(".")[0]
            if package not in sys.stdlib_module_names:
                return True
    return False


@lru_cache(maxsize=256)
def kind_of(cls: type) -> Kind | None:
    """Return how the instances of a class hold other values; None if Python cannot see any."""
    if issubclass(cls, dict):
        return Kind.MAPPING
    if issubclass(cls, set | frozenset):
        return Kind.SET
    if issubclass(cls, list | tuple | deque):
        return Kind.SEQUENCE
    if issubclass(cls, SCALARS + _OPAQUE) or str(cls.__module__).partition(".")[0] in _NO_STATE:
        return None
    return Kind.OBJECT if cls.__dictoffset__ or slots_of(cls) else None


def fields_of(value: object) -> dict[str, Any]:
    """Return the attributes of an object that may be state, which a `cached_property` is not."""
    cls: type = type(value)
    slots, cached = _layout_of(cls)
    fields = {**getattr(value, "__dict__", {})}
    for name in slots:
        with suppress(AttributeError):
            # `getattr` would compute a cached property of attrs, which is a slot.
            fields[name] = object.__getattribute__(value, name)

    return {
        name: field
        for name, field in fields.items()
        if isinstance(name, str) and not name.startswith("__") and name not in cached
    }


def container_fields(container: object) -> dict[str, Any]:
    """Return the fields of a named tuple, or the public attributes of a container's subclass."""
    if type(container) in _BARE_CONTAINERS:
        return {}

    fields = fields_of(container)
    if isinstance(container, tuple):
        fields.update(zip(getattr(container, "_fields", ()), container, strict=False))
    return {name: field for name, field in fields.items() if not name.startswith("_")}


@lru_cache(maxsize=256)
def _layout_of(cls: type) -> tuple[list[str], set[str]]:
    """Return the names of a class's slots, and those of its cached properties."""
    members = {name: member for base in cls.__mro__[::-1] for name, member in [*vars(base).items()]}
    cached = {name for name, member in members.items() if isinstance(member, cached_property)}
    return slots_of(cls), cached
