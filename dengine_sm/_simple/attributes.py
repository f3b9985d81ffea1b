"""The attributes of an author's object, whether or not its class has slots."""

from __future__ import annotations

import inspect
from typing import Any


def slots_of(cls: type) -> list[str]:
    """Return the names of the slots of a class and its bases."""
    names = {name for base in cls.__mro__ for name in [*vars(base)] if not name.startswith("__")}
    return sorted(name for name in names if inspect.ismemberdescriptor(getattr(cls, name, None)))


def attributes_of(machine: object) -> dict[str, Any]:
    """Return `vars(machine)` together with the slots that have a value."""
    slots = [name for name in slots_of(type(machine)) if hasattr(machine, name)]
    return {**getattr(machine, "__dict__", {}), **{name: getattr(machine, name) for name in slots}}
