"""Lists the attributes of an author's object, and compares them across `save` and `load`.

The comparison uses an outline of the saved object. For each public attribute, that has a scalar's
value or a container's length, and a `_Shape`: the types of a few nested containers and their keys.
"""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from datetime import date
from enum import Enum
from functools import cached_property
from itertools import islice
from numbers import Number
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID

_OTHER = object()
"""Stands for a value that is not compared, such as a lock or a connection."""
_CONTAINERS = dict, list, tuple, set, frozenset, deque, bytearray
_MOST_ITEMS = 8
"""The number of items that are read from one container."""
_MOST_CONTAINERS = 16
"""The number of containers that are read within one attribute."""


def slots_of(cls: type) -> list[str]:
    """Return the names of the attributes that `vars` omits: slots, and pydantic's private ones."""
    names = {name for base in cls.__mro__ for name in [*vars(base)] if not name.startswith("__")}
    slots = [name for name in names if inspect.ismemberdescriptor(getattr(cls, name, None))]
    return sorted([*slots, *getattr(cls, "__private_attributes__", ())])


def attributes_of(machine: object) -> dict[str, Any]:
    """Return `vars(machine)` together with the slots that have a value."""
    slots = [name for name in slots_of(type(machine)) if hasattr(machine, name)]
    return {**getattr(machine, "__dict__", {}), **{name: getattr(machine, name) for name in slots}}


class _Length(NamedTuple):
    items: int


class _Shape(NamedTuple):
    """The type of a container or a record, such as a dataclass, and a sample of its items."""

    kind: str
    items: list[tuple[Any, _Shape | None]]
    """Some keys, positions or field names, each with the `_Shape` of its value.

    That is None if the value is no container or record.
    """


Outline = dict[str, tuple[object, _Shape | None]]
"""Maps the name of each attribute to its value or length, and to its `_Shape`, if it has one."""


def outline_of(machine: object, directory: Path) -> Outline:
    """Summarize a machine's public attributes, so that `differences` can check them after `load`.

    The result has the values of scalars, the lengths of containers, and the `_Shape` of containers
    and records. Cached properties are left out, and so are texts that contain the path `directory`.
    """
    cls = type(machine)
    return {
        name: (_outline(value), _shape(value))
        for name, value in attributes_of(machine).items()
        if isinstance(name, str) and not name.startswith("_")
        if not isinstance(getattr(cls, name, None), cached_property)
        # The path of the directory differs between instances.
        if not (isinstance(value, str) and str(directory) in value)
        if _outline(value) is not _OTHER or _kind(value)
    }


def differences(saved: Outline, machine: object) -> dict[str, str]:
    """Return the names of the attributes that a machine has not restored in `load`.

    `saved` is what `outline_of` returned at `save`. Each name maps to a description of the kind of
    container or key that has changed, or else to an empty text.
    """
    changes = {}
    for name, (expected, shape) in saved.items():
        try:
            value = getattr(machine, name)
            observed = _outline(value)
            change = _change_of_kind(shape, value)
            # NaN is the only scalar that differs from itself.
            is_nan = expected != expected and observed != observed
            is_kept = observed is _OTHER or expected is _OTHER or observed == expected or is_nan
        except Exception:
            is_kept = False
            change = ""

        if change or not is_kept:
            changes[name] = change

    return changes


def _outline(value: object) -> object:
    """Return what is compared of a value: a scalar itself, a container's length, or `_OTHER`."""
    if isinstance(value, _CONTAINERS):
        return _Length(len(value))
    return value if isinstance(value, Number | str | bytes | date | Enum | None) else _OTHER


def _kind(value: Any) -> str:
    """Name the kind of a container, or of a record such as a dataclass; empty for other values."""
    cls = type(value)
    if issubclass(cls, deque) and value.maxlen is not None:
        return f"{cls.__name__} with a maxlen"
    return cls.__name__ if issubclass(cls, _CONTAINERS) or hasattr(cls, "__match_args__") else ""


def _first_items(value: Any) -> list[tuple[Any, object]]:
    """Return a few keys, positions or field names of a container or a record, with their values."""
    items: Iterable[tuple[Any, object]]
    if isinstance(value, dict):
        items = dict.items(value)  # a subclass may change when it is read, as an LRU cache does
    elif isinstance(value, set | frozenset):
        items = ((key, None) for key in value)
    elif isinstance(value, _CONTAINERS):
        items = enumerate(value)
    else:
        items = ((name, getattr(value, name)) for name in value.__match_args__ if name[0] != "_")

    with suppress(Exception):  # a sample must not fail the snapshot
        return [*islice(items, _MOST_ITEMS)]
    return []


def _shape(value: object) -> _Shape | None:
    """Sample a container and its nested containers, outermost first; None for other values."""
    if not _kind(value):
        return None

    top = _Shape(_kind(value), [])
    pending = [(value, top)]
    for container, shape in islice(pending, _MOST_CONTAINERS):
        for key, item in _first_items(container):
            if not _is_plain(key):
                continue
            kind = _kind(item)
            inner = _Shape(kind, []) if kind else None
            if inner:
                pending.append((item, inner))
            shape.items.append((key, inner))
    return top


def _is_plain(key: Any) -> bool:
    """Tell whether a key is a plain value, which a sample may keep.

    Keeping any other object alive would be visible to a weak reference to that object.
    """
    if issubclass(type(key), tuple):
        return len(key) <= _MOST_ITEMS and all(map(_is_plain, key))
    return key is None or issubclass(type(key), (Number, str, bytes, date, Enum, UUID))


def _change_of_kind(saved: _Shape | None, value: Any) -> str:
    """Describe the first container or key in `value` whose type differs from that in `saved`.

    The result is empty if there is none. It names only types, and quotes no stored value.
    """
    if saved is None or (not _kind(value) and _outline(value) is _OTHER):
        return ""
    if saved.kind != _kind(value):
        return f"the type {saved.kind} has become {_kind(value) or type(value).__name__}"

    items = dict(_first_items(value)) if saved.items else {}
    for key, shape in saved.items:
        # `load` may change the order, so keys are looked up.
        if isinstance(value, dict | set | frozenset) and key not in value:
            kinds = {_kind_of_key(loaded_key) for loaded_key in items}
            if kinds and _kind_of_key(key) not in kinds:
                return f"a key of the type {_kind_of_key(key)} has become {min(kinds)}"
        item = dict.get(value if isinstance(value, dict) else items, key, _OTHER)
        if change := _change_of_kind(shape, item):
            return change

    return ""


def _kind_of_key(key: object) -> str:
    if isinstance(key, tuple):
        return f"tuple[{', '.join(type(part).__name__ for part in key[:_MOST_ITEMS])}]"
    return type(key).__name__
