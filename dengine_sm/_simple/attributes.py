"""Lists the attributes of an author's object, and compares them across `save` and `load`."""

from __future__ import annotations

import inspect
from collections import deque
from datetime import date
from enum import Enum
from functools import cached_property
from numbers import Number
from pathlib import Path
from typing import Any, NamedTuple

_OTHER = object()
"""Stands for a value that is not compared, such as a lock or a connection."""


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


def outline_of(machine: object, directory: Path) -> dict[str, object]:
    """Return the public attributes that are scalars, and the lengths of built-in containers."""
    cls = type(machine)
    return {
        name: outline
        for name, value in attributes_of(machine).items()
        if isinstance(name, str) and not name.startswith("_")
        if not isinstance(getattr(cls, name, None), cached_property)
        # The path of the directory differs between instances.
        if not (isinstance(value, str) and str(directory) in value)
        if (outline := _outline(value)) is not _OTHER
    }


def differences(saved: dict[str, object], machine: object) -> list[str]:
    """Return the names of the attributes that a machine has not restored in `load`.

    `saved` is what `outline_of` returned at `save`: each attribute's value, or a container's
    length.
    """
    found = []
    for name, expected in saved.items():
        try:
            observed = _outline(getattr(machine, name))
            # NaN is the only scalar that differs from itself.
            is_nan = expected != expected and observed != observed
            is_kept = observed is _OTHER or observed == expected or is_nan
        except Exception:
            is_kept = False
        if not is_kept:
            found.append(name)
    return found


def _outline(value: object) -> object:
    if isinstance(value, dict | list | tuple | set | frozenset | deque | bytearray):
        return _Length(len(value))
    return value if isinstance(value, Number | str | bytes | date | Enum | None) else _OTHER
