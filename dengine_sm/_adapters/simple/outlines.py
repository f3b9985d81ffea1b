"""Tells whether a loaded state is exactly the saved one, so that it needs no second save.

An *outline* is a flat copy of a machine's attributes: the type of every value, the size of every
container, and every scalar, in order. It shares the scalars with the state, and later commands
cannot change it. Nothing is sampled, because one rare value can make the next `save` raise.

Outlines that differ prove no fault, because a correct machine may have a cache or a start time.
The loops over values are `map` and `chain`, because Python's own would cost more than a `save`.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from datetime import date, timedelta
from enum import Enum
from itertools import chain, compress, repeat, zip_longest
from operator import is_
from types import MemberDescriptorType, NoneType
from typing import Any
from uuid import UUID

from dengine_sm._adapters.simple.attributes import is_scalar

_SCALARS = {NoneType, bool, int, float, str, bytes, date, timedelta, UUID, type}
"""The types whose equal values are alike. Equal `datetime` values may differ in their zones."""

_PARTS: dict[type, tuple[Callable[[Any], Iterable[object]], ...]] = {
    list: (iter,),
    tuple: (iter,),
    set: (iter,),
    frozenset: (iter,),
    deque: (iter, lambda queue: [queue.maxlen]),
    dict: (iter, dict.values),
    defaultdict: (iter, dict.values, lambda rows: [rows.default_factory]),
    Counter: (iter, dict.values, lambda counts: [vars(counts)]),
    OrderedDict: (iter, OrderedDict.values, lambda rows: [vars(rows)]),
}
"""The functions that together give the whole content of a container."""

_MOST_GROUPS = 1000
"""A state with more groups, such as a long linked list, is quicker to save again."""
_IMMUTABLE_TYPE = 1 << 8
"""The bit of `__flags__` that no class of a `class` statement has."""

Outline = list[list[Any]]


class _NoOutlineError(Exception):
    """A value may hide state, as a connection does, or the state is no shallow tree."""


def outline_of(machine: object) -> Outline | None:
    """Return the outline of a machine; None if it has none."""
    try:
        return [*_lists_of(machine)]
    except Exception:  # also, another thread may change a container meanwhile
        return None


def has_outline(machine: object, outline: Outline) -> bool:
    """Tell whether a machine has this outline, without building its own at once."""
    try:
        return all(own == other for own, other in zip_longest(_lists_of(machine), outline))
    except Exception:
        return False


def _lists_of(machine: object) -> Iterator[list[Any]]:
    """Yield an outline. A *group* has values of one place, such as the keys of all rows."""
    groups: list[Iterable[object]] = [[machine]]
    holders = _Holders()
    for group in groups:
        if len(groups) > _MOST_GROUPS:
            raise _NoOutlineError

        values = [*group]
        classes = [*dict.fromkeys(map(type, values))]
        is_mixed = len(classes) > 1
        types = [*map(type, values)] if is_mixed else classes
        yield types

        for cls in classes:
            alike: list[Any] = (
                [*compress(values, map(is_, types, repeat(cls)))] if is_mixed else values
            )
            if cls in _SCALARS or (issubclass(cls, Enum) and is_scalar(cls)):
                yield alike
            elif cls in _PARTS:
                yield [*map(len, alike)]
                holders.add([*filter(None, alike)])  # all empty tuples are one object
                groups += [chain.from_iterable(map(part, alike)) for part in _PARTS[cls]]
            elif _has_only_attributes(cls) and not _may_compute_slots(cls):
                holders.add(alike)
                groups.append(_attributes_of(alike, cls))
            else:
                raise _NoOutlineError


def _attributes_of(objects: list[object], cls: type) -> Iterable[object]:
    """Return the dict of each object of a class, together with its slots if it has any."""
    if any(vars(base).get("__slots__") for base in cls.__mro__):
        return map(object.__getstate__, objects)

    # `__getstate__` would store a list of the slots in the author's class.
    return map(object.__getattribute__, objects, repeat("__dict__"))


class _Holders:
    """Notices a container or an object that is in two places, which an outline would not show."""

    def __init__(self) -> None:
        self._ids: set[int] = set()
        self._alive: list[list[object]] = []
        """Keeps the ids distinct, since `__getstate__` makes new containers."""

    def add(self, holders: list[object]) -> None:
        expected = len(self._ids) + len(holders)
        self._ids.update(map(id, holders))
        self._alive.append(holders)
        if len(self._ids) != expected:
            raise _NoOutlineError


def _has_only_attributes(cls: type) -> bool:
    """Tell whether a class and its bases are written in Python, and so keep no state in C."""
    constructor: object = cls.__new__
    is_native = any(base.__flags__ & _IMMUTABLE_TYPE for base in cls.__mro__[:-1])
    return constructor is object.__new__ and not is_native


def _may_compute_slots(cls: type) -> bool:
    """Tell whether reading a slot may run the author's code, as a cached property of attrs does.

    That could change the state on this host alone.
    """
    members = [member for base in cls.__mro__[-2::-1] for member in [*vars(base).items()]]
    slots = {name for name, member in members if isinstance(member, MemberDescriptorType)}
    visible = dict(members)

    has_hook = "__getattr__" in visible or "__getattribute__" in visible
    return any(has_hook or not isinstance(visible[name], MemberDescriptorType) for name in slots)
