"""Advice for the common values of Python's standard library that a machine cannot store."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Collection
from datetime import datetime
from typing import NamedTuple

from dengine_sm.application._types.misfits import IS_REPLAYING


class Replacement(NamedTuple):
    """The built-in container that does the job of another one, and how to use it for that job."""

    plain: type
    usage: str

    def __str__(self) -> str:
        return f"use a plain {self.plain.__name__} instead, and {self.usage}"


REPLACEMENTS: dict[type, Replacement] = {
    Counter: Replacement(dict, "count with counts[key] = counts.get(key, 0) + 1"),
    defaultdict: Replacement(dict, "reach an item with setdefault(key, default)"),
    deque: Replacement(list, "change its left end with pop(0) and insert(0, item)"),
}


def advice_for(value: object, expected: Collection[type]) -> str:
    """Return the end of the message about a value that has none of the `expected` classes.

    The result is empty unless one of these classes can replace that of the value.
    """
    replacement = REPLACEMENTS.get(type(value))
    if replacement is None or replacement.plain not in expected or IS_REPLAYING.get():
        return ""
    return f"; convert it with {replacement.plain.__name__}(...), or {replacement}"


def without_time_zone(value: datetime) -> TypeError:
    """Return the error for a naive `datetime`."""
    text = f"expected a datetime with a time zone, observed {value!r}"
    if IS_REPLAYING.get():
        return TypeError(text)
    return TypeError(
        f"{text}; add its zone, as with .replace(tzinfo=UTC). For the present time, use self.now "
        "or datetime.now(UTC)"
    )
