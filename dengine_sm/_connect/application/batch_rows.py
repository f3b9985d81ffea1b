"""Reads a row of `execute_many` as the arguments of a command."""

from __future__ import annotations

from array import array
from collections import UserString
from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias

from dengine_sm.application import Command

# The keys are `Any`, because those of SQLAlchemy's `RowMapping` are not declared as `str`.
Row: TypeAlias = Sequence[Any] | Mapping[Any, Any]

_TEXT_AND_BYTES = str, UserString, bytes, bytearray, memoryview, array


def arguments_in(row: object, call: Command[Any, Any, Any]) -> Sequence[Any]:
    """Return the positional arguments that a row stands for, or raise `TypeError`."""
    if isinstance(row, tuple):
        return row

    if isinstance(row, _TEXT_AND_BYTES) or not isinstance(row, Sequence | Mapping):
        text = "expected a tuple of arguments as a row, or another sequence or a mapping"
        raise TypeError(f"{call.name}: {text}, observed {type(row).__name__}")
    # `csv.reader` yields an empty row for a blank line, which must not run with the defaults.
    if not row:
        text = f"expected arguments in a row, observed an empty {type(row).__name__}"
        raise TypeError(f"{call.name}: {text}; to pass no arguments, use ()")

    if isinstance(row, Mapping):
        return _by_name(dict(row), call)
    return tuple(row)


def _by_name(row: dict[Any, Any], call: Command[Any, Any, Any]) -> Sequence[Any]:
    if unknown := [key for key in row if key not in call.arguments]:
        text = f"expected a row with keys among {[*call.arguments]}, observed {unknown!r:.200}"
        raise TypeError(f"{call.name}: {text}")
    if len(row) == len(call.arguments):  # the usual case, for which `bind` is slow
        return [row[name] for name in call.arguments]
    try:
        return call.bind((), row)
    except TypeError as exc:
        raise TypeError(f"{call.name}: {exc}") from None
