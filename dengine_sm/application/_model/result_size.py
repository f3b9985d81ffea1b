"""Limits the size of a command's result, before the result is copied or encoded."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Mapping, MappingView
from contextlib import suppress
from types import NoneType
from typing import Any

from dengine_sm._base.limits import MOST_RESULT_BYTES
from dengine_sm.application._types import pydantic_support, records

_SCALARS = frozenset([NoneType, bool, int, float])
_TEXTS = (str, bytes, bytearray)
_COLLECTIONS = (list, tuple, set, frozenset, deque, MappingView)
_VALUE_BYTES = 8
"""What each value inside a result counts, in addition to its own bytes."""
_PIECE_CHARS = 1 << 18


class ResultTooLargeError(Exception):
    """Rolls back a command whose result is too large. Its caller gets a plain `Rejected`."""


def finish_limited(finish: Callable[[Any], Any], result: object) -> Any:
    """Return `finish(result)`, unless `require_small` raises for the result."""
    if type(result) not in _SCALARS:
        require_small(result)
    return finish(result)


def require_small(result: object) -> None:
    """Raise `ResultTooLargeError` if a result, or the fields of a rejection, exceed the limit.

    The objects are measured instead of their encoding. So the limit is the same for a caller in
    this process, whose result is never encoded.
    """
    # The encoder explains a result that holds itself, or has a field without a value.
    with suppress(RecursionError, AttributeError):
        if _room_after([result], MOST_RESULT_BYTES) < 0:
            raise ResultTooLargeError(
                f"the command's result is larger than the limit of {MOST_RESULT_BYTES >> 20} MiB, "
                "so the command was rolled back; return less, and query the rest"
            )


def _room_after(values: Collection[object], room_bytes: int) -> int:
    """Subtract the sizes of values from `room_bytes`; stop as soon as the rest is negative."""
    for value in values:
        if room_bytes < 0:
            break
        if isinstance(value, str) and not value.isascii():
            room_bytes = _room_after_text(value, room_bytes)
        elif isinstance(value, _TEXTS):
            room_bytes -= len(value)
        elif type(value) not in _SCALARS:
            parts = _parts_of(value)
            room_bytes = _room_after(parts, room_bytes - _VALUE_BYTES * len(parts))
    return room_bytes


def _room_after_text(text: str, room_bytes: int) -> int:
    """Subtract a text's size in UTF-8, which is measured in pieces to avoid a copy of all of it."""
    for start in range(0, len(text), _PIECE_CHARS):
        if room_bytes < 0:
            break
        room_bytes -= len(text[start : start + _PIECE_CHARS].encode(errors="surrogatepass"))
    return room_bytes


def _parts_of(value: Any) -> Collection[object]:
    """Return the items of a collection, or the fields of a record; nothing for any other value."""
    if isinstance(value, _COLLECTIONS):
        return value  # type: ignore[return-value]  # each view of a mapping is a collection
    if isinstance(value, Mapping):
        return [*value.keys(), *value.values()]
    if records.has_fields(type(value)):
        return records.values_of(value).values()
    if pydantic_support.is_model(type(value)):
        return [*vars(value).values(), value.__pydantic_extra__]
    return ()
