"""Refuses attributes that are used as state, but are no fields and so would not be stored.

A value does not tell whether it is a constant, and classes with constants have to load. So this
reads the bytecode of the methods that commands can reach, and refuses what these visibly change.
Caches and metrics have to load too: losing them changes no result.
"""

from __future__ import annotations

import dis
import inspect
import logging
import re
from collections.abc import (
    Iterable,
    Iterator,
    Mapping,
    MutableMapping,
    MutableSequence,
    MutableSet,
    Sequence,
)
from dataclasses import is_dataclass
from functools import cached_property, lru_cache
from types import CodeType, SimpleNamespace
from typing import Any

import attrs

from dengine_sm.application._containers.indexes import Declared
from dengine_sm.application._model.definition import MachineClass

_CHANGING = frozenset(
    [
        *("add", "append", "appendleft", "clear", "discard", "extend", "extendleft", "insert"),
        *("move_to_end", "pop", "popitem", "popleft", "remove", "reverse", "rotate", "setdefault"),
        *("sort", "subtract", "update", "difference_update", "intersection_update"),
    ]
)
"""Methods of containers."""
_CHANGING_FIRST: Mapping[str, type] = {
    "next": Iterator,
    **dict.fromkeys(["heappop", "heappush", "insort", "insort_left", "insort_right"], list),
}
"""Functions that change their first argument, and its class."""
_CONTAINERS = MutableMapping, MutableSequence, MutableSet
_CACHED_FUNCTION = type(lru_cache(0)(len))
_UNKNOWN: Any = []
"""Stands for a value that exists only when a method runs."""
_MAY_BE_CACHE = re.compile(r"^_|cache|memo(?!r)", re.IGNORECASE)
_RETURNING = frozenset(["next", "pop", "popitem", "popleft", "heappop", "setdefault"])
"""Changes that also read."""

logger = logging.getLogger("dengine_sm.application")


def no_field(cls: type, name: str) -> str:
    """Return why a machine cannot keep an attribute, and what to write instead."""
    owner = next((one for one in cls.__mro__ if name in _annotations(one)), cls)
    if "__body__" in vars(owner):
        advice = "annotate it in the class, with the type to store"
    else:
        advice = f"the fields of a mixin are stored if you write class {owner.__name__}(Part)"
    return f"{cls.__name__} declares no field {name!r}, so it would not be stored: {advice}"


def check(cls: MachineClass, root: type) -> None:
    """Raise TypeError if a command changes what is used as state, but is no field or ClassVar."""
    bases = [one for one in reversed(cls.__mro__) if one not in root.__mro__]
    members = {name: member for base in bases for name, member in vars(base).items()}
    suspects = {} if "__setattr__" in members else _suspects(cls, bases, members)
    commands = [name for name, one in cls.operations.items() if not one.is_read_only]
    changers = {
        name: code
        for code, own in (_reached(commands, members) if suspects else ())
        for name, use in _uses(code, own, suspects)
        # An assignment raises when it runs, and may be in a branch that never does.
        if use != "read" and (use != "assign" or any(name in _annotations(one) for one in bases))
    }
    needed = {
        name
        for code, own in (_reached(cls.operations, members) if changers else ())
        for name, use in _uses(code, own, suspects)
        if use != "write"
    }
    for name, code in changers.items():
        problem = (
            f"{code.co_qualname} changes self.{name}, but {no_field(cls, name)}. "
            "To keep it outside of the state, mark it as a ClassVar"
        )
        if name in needed and not _MAY_BE_CACHE.search(name):
            raise TypeError(problem)
        logger.warning("%s", problem)
    _stop_caching(cls, members)


def _stop_caching(cls: MachineClass, members: Mapping[str, Any]) -> None:
    """Compute cached values of the state anew: an instance outlives calls and rollbacks."""
    for name, member in members.items():
        if isinstance(member, cached_property):
            uncached: Any = property(member.func, None, lambda _: None)
        elif isinstance(member, _CACHED_FUNCTION):
            uncached = lru_cache(0)(member.__wrapped__)
        else:
            continue
        used = {one for code, _ in _reached([name], members) for one in code.co_names}
        if used & {*cls.fields, "now", "random", "timers", "timer_count"}:
            setattr(cls, name, uncached)


def _annotations(cls: type) -> Mapping[str, Any]:
    try:
        return inspect.get_annotations(cls)
    except NameError:  # Python 3.14 evaluates them now; a mixin's may be for type checkers only
        return {}


def _suspects(
    cls: MachineClass, bases: Sequence[type], members: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the values of the attributes that could be mistaken for fields."""
    found = {
        name: _UNKNOWN if isinstance(member, cached_property | Declared) else member
        for name, member in members.items()
        if isinstance(member, cached_property) or not hasattr(type(member), "__get__")
    }
    free = {*cls.fields}
    for hints in map(_annotations, bases):
        free |= {name for name, hint in hints.items() if "ClassVar" in str(hint)}
        # A mixin that restates fields for a type checker may have those of later versions, too,
        # and for a part those of other parts.
        if cls.version and hints.keys().isdisjoint(cls.fields):
            found |= dict.fromkeys(hints.keys() - members.keys(), _UNKNOWN)
    return {name: one for name, one in found.items() if not (name in free or name[:2] == "__")}


def _reached(names: Iterable[str], members: Mapping[str, Any]) -> Iterator[tuple[CodeType, str]]:
    """Yield the code of some methods and of those that they name, and what it calls `self`."""
    pending, seen = [*names], set[str]()
    while pending:
        if (name := pending.pop()) not in seen:
            seen.add(name)
            member: Any = members.get(name)
            for holder in ("function", "fget", "func", "__func__"):
                member = getattr(member, holder, member) if _is_method(member) else member
            if _is_method(member) and inspect.isfunction(function := inspect.unwrap(member)):
                codes, first = [function.__code__], function.__code__.co_varnames[:1]
                for code in codes:
                    codes += [one for one in code.co_consts if isinstance(one, CodeType)]
                    pending += code.co_names
                    yield code, "".join(first)


def _is_method(member: Any) -> bool:
    return hasattr(type(member), "__get__") and not isinstance(member, staticmethod)


def _uses(code: CodeType, own: str, suspects: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the attributes that some code uses, with `read`, `write`, `both` or `assign`."""
    if suspects.keys().isdisjoint(code.co_names):
        return
    noise = "EXTENDED_ARG", "PUSH_NULL", "NOP"
    steps = [one for one in dis.get_instructions(code) if one.opname not in noise]
    for at, step in enumerate(steps):
        if not (step.opcode in dis.hasname and (name := step.argval) in suspects):
            continue
        is_augmented = steps[at - 1].opname == "COPY"  # `self.count += 1` stores what it reads
        owner, value, rest = at - 1 - is_augmented, suspects[name], steps[at + 1 :]
        if _variable(steps[owner]) != own or "_ATTR" not in step.opname:
            yield name, "read"
        elif is_augmented or step.opname == "STORE_ATTR":
            yield name, "assign"
        elif isinstance(value, _CHANGING_FIRST.get(steps[owner - 1].argval, ())) or _changes(
            rest, [value]
        ):
            is_read = _stored(rest[0]) or not _RETURNING.isdisjoint(code.co_names)
            yield name, "both" if is_read or value is _UNKNOWN else "write"
        else:
            yield name, "read"


def _variable(step: dis.Instruction) -> str | None:
    """Return the name of the variable that an instruction leaves on top of the stack."""
    if "LOAD_FAST" not in step.opname and step.opname != "LOAD_DEREF":
        return None
    return str(step.argval[-1] if isinstance(step.argval, tuple) else step.argval)


def _changes(steps: Sequence[dis.Instruction], values: Sequence[Any]) -> bool:
    """Tell whether some instructions change what is on top of the stack, one of `values`."""
    above = 0
    for at, step in enumerate(steps):
        kind, after = step.opname, steps[at + 1 : at + 2]
        values = [one for one in values if _is_data(one)]
        if not values or above < 0 or "JUMP" in kind or kind.startswith("RETURN"):
            return False
        is_augmented = kind == "COPY" and after[0].opname == ("COPY" if above else "LOAD_ATTR")
        place = "SUBSCR" if above else "ATTR"
        if above < 2 and (is_augmented or kind in (f"STORE_{place}", f"DELETE_{place}")):
            return True
        if above == 0 and kind in ("LOAD_ATTR", "LOAD_METHOD"):
            if step.argval in _CHANGING and any(isinstance(one, _CONTAINERS) for one in values):
                return True
            values = [_attribute(one, step.argval) for one in values]
        elif above == 1 and (kind == "BINARY_SUBSCR" or step.argrepr == "[]"):
            if steps[at - 1].opname == "BUILD_SLICE" or isinstance(steps[at - 1].argval, slice):
                return False  # a copy
            above, values = 0, [item for one in values for item in _items(one)]
        elif above == 0 and kind.startswith("STORE_FAST"):
            return _alias_changes(steps[at:], values)
        else:
            effect = dis.stack_effect(step.opcode, step.arg)
            if above + effect <= 0:  # it has used the value up
                return False
            above += effect
    return False


def _alias_changes(steps: Sequence[dis.Instruction], values: Sequence[Any]) -> bool:
    """Follow the variable that the first instruction sets, until it is set again."""
    alias = _stored(steps[0])
    for at, step in enumerate(steps):
        if (at and _stored(step) == alias) or step.opname.startswith(("RETURN", "RAISE")):
            break
        if _variable(step) == alias and _changes(steps[at + 1 :], values):
            return True
    return False


def _stored(step: dis.Instruction) -> str | None:
    if not step.opname.startswith("STORE_FAST"):
        return None
    return str(step.argval[0] if isinstance(step.argval, tuple) else step.argval)


def _is_data(value: Any) -> bool:
    """Tell a container, record or iterator from a logger, a metric and the like."""
    kind = type(value)
    is_record = is_dataclass(kind) or attrs.has(kind) or hasattr(kind, "model_fields")
    return is_record or issubclass(kind, (*_CONTAINERS, Iterator, SimpleNamespace))


def _attribute(value: Any, name: str) -> Any:
    if hasattr(type(value), "__slots__") and name in type(value).__slots__:
        return getattr(value, name, None)
    return inspect.getattr_static(value, name, None)


def _items(value: Any) -> Iterable[Any]:
    if not isinstance(value, dict | list):
        return ()
    return (value.values() if isinstance(value, dict) else value) or [_UNKNOWN]
