"""Calls from a shell: arguments as text, results as JSON."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from decimal import Decimal
from enum import Enum
from itertools import repeat
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints
from uuid import UUID

import attrs

from dengine_sm import _input
from dengine_sm.application.machine import Machine, Operation
from dengine_sm.application.records import fields_of

_UNITS = {
    "d": timedelta(days=1),
    "h": timedelta(hours=1),
    "m": timedelta(minutes=1),
    "s": timedelta(seconds=1),
    "ms": timedelta(milliseconds=1),
}


def _duration(text: str) -> timedelta:
    return timedelta(microseconds=round(_input.duration(text, unit=None) * 1_000_000))


def _duration_text(duration: timedelta) -> str:
    """Return what `_duration` reads, in the largest unit that needs no fraction."""
    for name, unit in _UNITS.items():
        if duration and not duration % unit:
            return f"{duration // unit}{name}"
    return f"{duration / _UNITS['s']:.6f}".rstrip("0").rstrip(".") + "s"


_PLAIN: dict[Any, tuple[set[type], Callable[[Any], Any]]] = {
    **{cls: ({cls}, lambda value: value) for cls in (NoneType, bool, int, str)},
    float: ({int, Decimal}, float),
    Decimal: ({int, Decimal, str}, Decimal),
    bytes: ({str}, str.encode),
    datetime: ({str}, datetime.fromisoformat),
    timedelta: ({str}, _duration),
    UUID: ({str}, UUID),
}
"""The JSON values that each type accepts, and how they are converted."""
_EXPECTED = {NoneType: "null", timedelta: "a duration such as 10s, 5m or 1.5h"}


def parse_arguments(call: Operation[Any, Any, Any], words: Sequence[str]) -> list[Any]:
    """Return the arguments of a call: in order, or as `name=value`.

    Raises:
        TypeError: one is missing, too many, or of the wrong type.
    """
    positional, named = [], {}
    for word in words:
        name, equals, text = word.partition("=")
        if equals and name in call.arguments:
            named[name] = text
        else:
            positional.append(word)
    bound = call.signature.bind(*positional, **named)
    hints = get_type_hints(call.function, None, dict(call.names))
    codecs = dict(zip(call.arguments, call.codecs, strict=True))
    for name, text in bound.arguments.items():
        try:
            value = _from_text(text, hints[name], call.names)
            codecs[name].encode(value)  # refuses a datetime without a time zone, for example
        except TypeError as exc:
            raise TypeError(f"{name}: {exc}") from exc
        bound.arguments[name] = value
    bound.apply_defaults()
    return list(bound.arguments.values())


def _from_text(text: str, hint: Any, names: Mapping[str, Any]) -> Any:
    """Read a value as plain text if its type accepts that, otherwise as JSON."""
    if get_origin(hint) in (Union, UnionType):
        return _first_fit(_from_text, text, hint, names)
    try:
        return _from_json(text, hint, names)
    except TypeError:
        with suppress(ValueError, ArithmeticError):
            value = json.loads(text, parse_float=Decimal, parse_constant=Decimal)
            return _from_json(value, hint, names)
        raise


def _from_json(value: Any, hint: Any, names: Mapping[str, Any]) -> Any:
    """Convert a JSON value to the type of an annotation.

    Args:
        value: with fractions as `Decimal`.
        hint: the annotation.
        names: to resolve the annotations of classes.
    """
    origin, parts = get_origin(hint) or hint, get_args(hint)
    if supertype := getattr(hint, "__supertype__", None):  # a NewType
        return _from_json(value, supertype, names)
    if origin in (Union, UnionType):
        return _first_fit(_from_json, value, hint, names)
    if origin in _PLAIN:
        accepted, convert = _PLAIN[origin]
        if type(value) in accepted:
            with suppress(ValueError, ArithmeticError):
                return convert(value)
    elif origin is Literal:
        for choice in parts:
            plain = choice.name if isinstance(choice, Enum) else choice
            if type(value) is type(plain) and value == plain:
                return choice
    elif issubclass(origin, Enum):
        if type(value) is str and value in origin.__members__:
            return origin[value]
    elif origin in (list, set, frozenset, tuple):
        if type(value) is list:
            items = parts if origin is tuple and ... not in parts else parts[:1] * len(value)
            if len(items) == len(value):
                return origin(map(_from_json, value, items, repeat(names)))
    elif type(value) is dict:
        if origin is not dict:
            return _record(value, origin, names)
        key, item = parts
        return {_from_text(k, key, names): _from_json(v, item, names) for k, v in value.items()}
    observed = json.dumps(value, default=float, ensure_ascii=False)
    raise TypeError(f"expected {_describe_type(hint)}, observed {observed:.80}")


def _first_fit(read: Callable[..., Any], value: Any, union: Any, names: Mapping[str, Any]) -> Any:
    """Return a value as the first type of a union that accepts it."""
    problems = []
    for part in get_args(union):
        try:
            return read(value, part, names)
        except TypeError as exc:
            problems.append(str(exc))
    raise TypeError("; ".join(problems))


def _record(fields: dict[str, Any], cls: Any, names: Mapping[str, Any]) -> Any:
    """Call the constructor of an attrs class or dataclass."""
    known = {name: (argument, hint) for name, argument, hint in fields_of(cls, names) if argument}
    if unknown := fields.keys() - known:
        raise TypeError(f"{cls.__name__} has no field {', '.join(sorted(unknown))}")
    values = {known[name][0]: _from_json(fields[name], known[name][1], names) for name in fields}
    try:
        return cls(**values)
    except Exception as exc:  # validators may raise anything
        raise TypeError(str(exc)) from exc


def _describe_type(hint: Any) -> str:
    if hint in _EXPECTED:
        return _EXPECTED[hint]
    if isinstance(hint, type):
        members = getattr(hint, "__members__", None)
        return f"one of {', '.join(members)}" if members else hint.__name__
    return str(hint)


def to_json(value: Any) -> str:
    """Return a result as JSON."""
    return json.dumps(_readable(value), ensure_ascii=False)


def _readable(value: Any) -> Any:
    if type(value) in (type(None), bool, int, float, str):
        return value
    if isinstance(value, dict):
        return {str(_readable(key)): _readable(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [_readable(item) for item in value]
    if isinstance(value, bytes):
        return value.decode(errors="backslashreplace")
    if isinstance(value, Enum):
        return value.name
    if isinstance(value, timedelta):
        return _duration_text(value)
    if attrs.has(type(value)):
        return _readable(attrs.asdict(value, recurse=False))
    if dataclasses.is_dataclass(value):
        return {one.name: _readable(getattr(value, one.name)) for one in dataclasses.fields(value)}
    return str(value)


def describe(machine: type[Machine]) -> str:
    """List the commands and queries of a machine, with the first lines of their docstrings."""
    lines = []
    for name, call in machine.operations.items():
        summary = (call.__doc__ or "").strip().partition("\n")[0]
        signature = str(call.signature).replace("'", "")
        lines.append(f"{type(call).__name__.lower():8} {name}{signature}  {summary}".rstrip())
    return "\n".join(lines)
