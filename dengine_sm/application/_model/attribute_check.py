"""Attributes of a machine that are not fields, and so are not stored.

A value does not tell whether it is a constant, a cache or state, and classes with constants and
caches have to load. A mutable attribute therefore gets a warning. It goes to the log, so that
`-W error` stops no program.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Iterator, Mapping
from enum import Enum
from functools import cached_property, lru_cache, wraps
from types import CodeType, MappingProxyType, ModuleType
from typing import Any

from dengine_sm.application._containers.indexes import Declared
from dengine_sm.application._model.definition import MachineClass

_CACHED_FUNCTION = type(lru_cache(0)(len))
_HOLD_NO_STATE = Enum, MappingProxyType, ModuleType, logging.Logger, logging.LoggerAdapter
_READ_STATE = frozenset(["now", "random", "timers", "timer_count", "getattr", "attrgetter"])
"""Names, besides those of its fields, through which a method may read the state."""

logger = logging.getLogger("dengine_sm.application")


def no_field(cls: type, name: str) -> str:
    """Return why a machine cannot keep an attribute, and what to write instead."""
    owner = next((one for one in cls.__mro__ if name in (*_annotations(one), *vars(one))), cls)
    if "__body__" in vars(owner):
        advice = "annotate it in the class, with the type to store"
    else:
        advice = f"the fields of a mixin are stored if you write class {owner.__name__}(Part)"
    return f"{cls.__name__} declares no field {name!r}, so it would not be stored: {advice}"


def check(cls: MachineClass, root: type) -> None:
    """Warn about each mutable attribute that is neither a field nor a `ClassVar`."""
    bases = [one for one in reversed(cls.__mro__) if one not in root.__mro__]
    members = {name: member for base in bases for name, member in vars(base).items()}
    hints = [item for base in bases for item in _annotations(base).items()]
    declared = {*dir(root), *(name for name, hint in hints if "ClassVar" in str(hint))}
    checked = [one for one in bases[:-1] if "__body__" in vars(one)]
    for name, member in members.items():
        is_cache = isinstance(member, cached_property | _CACHED_FUNCTION)
        if is_cache and not _names_used(member, bases).isdisjoint({*cls.fields, *_READ_STATE}):
            setattr(cls, name, _uncached(member))
        elif name in declared or name.startswith("__"):
            continue
        elif any(inspect.getattr_static(one, name, None) is member for one in checked):
            continue  # the warning came when that class was defined
        elif isinstance(member, cached_property):
            setattr(cls, name, _checked_when_computed(cls, name, member))
        else:
            _warn_if_mutable(cls, name, member)


def _warn_if_mutable(cls: type, name: str, value: Any) -> None:
    if _is_mutable(value):
        advice = "If it is a constant or a cache, mark it as a ClassVar"
        logger.warning("%s. %s", no_field(cls, name), advice)


def _is_mutable(value: Any) -> bool:
    cls: Any = type(value)
    if callable(value) or hasattr(cls, "__get__") or issubclass(cls, _HOLD_NO_STATE):
        return False
    try:
        hash(value)
    except TypeError:  # by Python's convention, it or a part of it can change
        return True
    is_plain_object = cls.__eq__ is object.__eq__ and hasattr(value, "__dict__")
    return is_plain_object or isinstance(value, Iterator | Declared)


def _checked_when_computed(cls: type, name: str, member: cached_property[Any]) -> Any:
    @wraps(member.func)
    def compute(machine: Any) -> Any:
        value = member.func(machine)
        _warn_if_mutable(cls, name, value)
        return value

    checked = cached_property(compute)
    checked.__set_name__(cls, name)
    return checked


def _uncached(member: Any) -> Any:
    """Return a method without its cache, because an instance outlives calls and rollbacks."""
    if isinstance(member, cached_property):
        return property(member.func, None, lambda _: None)
    return lru_cache(0)(member.__wrapped__)


def _names_used(method: Any, bases: list[type]) -> set[str]:
    """Return the names in a method, and in the methods and global functions that it names."""
    pending, names = [method], set[str]()
    for member in pending:
        inner = member
        for holder in ("function", "fget", "func", "__func__"):
            inner = getattr(inner, holder, inner) if hasattr(type(inner), "__get__") else inner
        if hasattr(type(inner), "__get__") and inspect.isfunction(inner := inspect.unwrap(inner)):
            scopes = [*map(vars, bases), inner.__globals__]
            for name in {*_names_in(inner.__code__)}:
                found = [scope[name] for scope in scopes if name in scope]
                pending += [one for one in found if not any(one is seen for seen in pending)]
                names.add(name)
    return names


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for one in code.co_consts:
        if isinstance(one, CodeType):
            yield from _names_in(one)


def _annotations(cls: type) -> Mapping[str, Any]:
    try:
        return inspect.get_annotations(cls)
    except NameError:  # Python 3.14 evaluates them now; a mixin's may be for type checkers only
        return {}
