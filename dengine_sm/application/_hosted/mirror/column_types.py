"""The types of a mirror's columns in each database, and how values are adapted to fit them."""

import json
import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

from dengine_sm.application._json.reading import duration

Warn = Callable[[str], None]
Types = Mapping[str, tuple[str, Callable[[Any, Warn], Any] | None]]
"""Maps each kind of value (see `tabular.kind_of`) to an SQL column type and an optional adapter.

A kind that is not listed uses the entry for `str`. The adapter gets a value as `dengine-sm export`
writes it, and returns a value of the column's type. It warns if that changes the value.
"""

_MOST_DIGITS = 131_072
"""The limit of `numeric` before the point."""
_MOST_DECIMALS = 16_383
"""The limit of `numeric` after the point."""
_JSON_TOKEN = re.compile(r'"(?:[^"\\]++|\\.)*+"|-?\d+')


def _integer(value: Any, warn: Warn) -> Any:
    # An int beyond 64 bits arrives as text, which SQLite would round in a column of integers.
    if type(value) is str:
        warn("an int beyond 64 bits is a BLOB of its digits")
    return value.encode() if type(value) is str else value


def _float(value: Any, warn: Warn) -> Any:
    if type(value) is float or value == "NaN":
        return value
    warn("an int that no float equals is rounded")
    return float(value)


def _text(value: Any, warn: Warn) -> str:
    if type(value) is not str:
        warn("a column of mixed types is text, with bytes in hexadecimal")
        return value.hex() if type(value) is bytes else str(value)
    if "\0" in value:
        warn("the character NUL is replaced by U+FFFD")
    return value.replace("\0", "\ufffd")


def _number(value: Any, warn: Warn) -> Any:
    if type(value) is not str:
        return value
    number = Decimal(value)
    if number.is_nan():
        return "NaN"  # PostgreSQL has no signalling or negative NaN.
    decimals = -int(number.as_tuple().exponent) if number.is_finite() else 0
    if number.adjusted() >= _MOST_DIGITS or decimals > _MOST_DECIMALS:
        warn("a number that does not fit the type numeric is NULL")
        return None
    return value


def _instant(text: str, warn: Warn) -> Any:
    try:
        return datetime.fromisoformat(text).astimezone(UTC)  # PostgreSQL refuses some offsets.
    except OverflowError:
        warn("a time that is outside the years 1 to 9999 in UTC is NULL")
        return None


def _interval(value: Any, warn: Warn) -> timedelta:
    return duration(value) if type(value) is str else timedelta(seconds=value)


def _json(text: str, warn: Warn) -> str:
    def adapted(found: re.Match[str]) -> str:
        token = found[0]
        if token.startswith('"'):
            # Escapes are undone, because a database in SQL_ASCII refuses them.
            return json.dumps(_text(json.loads(token), warn), ensure_ascii=False)
        if len(token) <= _MOST_DIGITS:
            return token
        warn("a number that does not fit the type jsonb is a string")
        return f'"{token}"'

    is_unusual = "\\u" in text or len(text) > _MOST_DIGITS
    return _JSON_TOKEN.sub(adapted, text) if is_unusual else text


SQLITE: Types = {
    "str": ("TEXT", None),
    **dict.fromkeys(["int", "bool"], ("INTEGER", _integer)),
    "float": ("REAL", _float),
    "timedelta": ("REAL", None),
    "bytes": ("BLOB", None),
    **dict.fromkeys(["number", "mixed"], ("", None)),
}
POSTGRES: Types = {
    "str": ("text", _text),
    # An `int` has no limit, so it is `numeric` from the start. The column could not be widened for
    # a large value later, because a user's view prevents a change of its type.
    **dict.fromkeys(["int", "Decimal", "number"], ("numeric", _number)),
    "bool": ("boolean", None),
    "float": ("float8", _float),
    "bytes": ("bytea", None),
    "UUID": ("uuid", None),
    "date": ("date", None),
    "datetime": ("timestamptz", _instant),
    "timedelta": ("interval", _interval),
    "json": ("jsonb", _json),
}
