"""Finds a mutable object that a command has stored in two places.

Each place gets a row of its own, so the next command reads two objects where Python would have one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Any, TypeAlias

from dengine_sm.application._code_warnings import WarningKind, warn
from dengine_sm.application._containers.layout import field_name
from dengine_sm.application._types import pydantic_support
from dengine_sm.application._types.values import Collection, OneOf, Structure, Type

Collect: TypeAlias = Callable[[Any, list[Any]], object]
"""A function that appends the mutable objects within a value to a list. The value has already been
checked against its type.
"""
_ATTRIBUTES = {pydantic_support.EXTRA: "__pydantic_extra__"}


def check(held: Iterable[tuple[tuple[bytes, Any], Any]]) -> None:
    """Warn if one mutable object occurs twice in the values that a command has read or stored."""
    mutables: list[Any] = []
    for _, tracked in held:
        if tracked.contents is not None:  # the value has no mutable parts
            mutables.append(tracked.value)
        else:
            _collector(tracked.column.type)(tracked.value, mutables)

    if len({*map(id, mutables)}) == len(mutables):
        return

    # Some object occurs twice. Collect the objects again, to name the fields that hold it.
    fields: dict[int, str] = {}
    for (key, _), tracked in held:
        mutables = []
        _collector(tracked.column.type)(tracked.value, mutables)
        for mutable in mutables:
            if id(mutable) in fields:
                places = " and ".join(dict.fromkeys([fields[id(mutable)], field_name(key)]))
                warn(WarningKind.TWO_PLACES, type(mutable).__name__, f"in {places}")
                break  # the object's parts would only repeat the warning
            fields[id(mutable)] = field_name(key)


@lru_cache(4096)
def _collector(type_: Type) -> Collect:
    if not type_.is_mutable:
        return lambda value, found: None
    if type_.contents is not None:
        return lambda value, found: found.append(value)
    if isinstance(type_, Structure):
        return _of_structure(type_)
    if isinstance(type_, Collection):
        return _of_collection(type_)
    return _of_union(type_) if isinstance(type_, OneOf) else _collect_json


def _of_structure(type_: Structure) -> Collect:
    parts = [(name, part) for name, part in type_.attributes.items() if part.is_mutable]
    is_mutable = type_._is_mutable

    def collect(value: Any, found: list[Any]) -> None:
        if is_mutable:
            found.append(value)
        for name, part in parts:
            if type(value) is dict:
                inner = value.get(name)
            else:
                inner = getattr(value, _ATTRIBUTES.get(name, name), None)
            if inner is not None:
                _collector(part)(inner, found)

    return collect


def _of_collection(type_: Collection) -> Collect:
    last = type_.parts[-1]

    def collect(value: Any, found: list[Any]) -> None:
        if type_._is_mutable:
            found.append(value)

        items = value.values() if type_.cls is dict else value
        if not type_.is_open:
            for part, item in zip(type_.parts, items, strict=True):
                _collector(part)(item, found)
        elif last.contents is not None:
            found += items if last.is_mutable else ()
        else:
            collect_item = _collector(last)
            for item in items:
                collect_item(item, found)

    return collect


def _of_union(type_: OneOf) -> Collect:
    def collect(value: Any, found: list[Any]) -> None:
        members = [member for member in type_.parts if type(value) in member.classes]
        if len(members) == 1:
            _collector(members[0])(value, found)
        else:
            # The value's class does not identify one member of the union. For example, only
            # encoding a list would show which member of `list[int] | list[str]` it belongs to.
            _collect_json(value, found)

    return collect


def _collect_json(value: Any, found: list[Any]) -> None:
    if type(value) is dict or type(value) is list:
        found.append(value)
        for item in value.values() if type(value) is dict else value:
            _collect_json(item, found)
