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

A kind that is not listed uses the entry for `str`. The adapter gets a value from `tabular.Columns`,
and returns a value of the column's type. It warns if that changes a text, and raises `InexactError`
if it would change a number.
"""

_JSON_STRING = re.compile(r'"(?:[^"\\]++|\\.)*+"')
_DAY = timedelta(days=1)


class InexactError(ValueError):
    """A column's type cannot hold a value. The message names the remedy, and not the value."""


def _float(value: Any, warn: Warn) -> Any:
    if type(value) is float or value == "NaN":
        return value
    advice = "store a float there, or declare the field as `int | float`"
    raise InexactError(f"float8 would round an int that no float equals; {advice}")


def _text(value: Any, warn: Warn) -> str:
    if type(value) is not str:
        warn("a column of mixed types is text, with bytes in hexadecimal")
        return value.hex() if type(value) is bytes else str(value)
    if "\0" in value:
        warn("the character NUL is replaced by U+FFFD")
    return value.replace("\0", "\ufffd")


def _number(value: Any, warn: Warn) -> Any:
    # PostgreSQL has no signalling or negative NaN.
    return "NaN" if type(value) is str and Decimal(value).is_nan() else value


def _instant(text: str, warn: Warn) -> Any:
    value = datetime.fromisoformat(text)
    try:
        return value.astimezone(UTC)  # PostgreSQL refuses some offsets.
    except OverflowError:
        # In UTC, the value is on the day before the year 1, or on the day after the year 9999.
        if value.year == 1:
            return f"0001-12-31 {(value + _DAY).astimezone(UTC).timetz()} BC"
        return f"10000-01-01 {(value - _DAY).astimezone(UTC).timetz()}"


def _interval(value: Any, warn: Warn) -> timedelta:
    return duration(value) if type(value) is str else timedelta(seconds=value)


def _json(text: str, warn: Warn) -> str:
    def adapted(found: re.Match[str]) -> str:
        # Escapes are undone, because a database in SQL_ASCII refuses them.
        return json.dumps(_text(json.loads(found[0]), warn), ensure_ascii=False)

    return _JSON_STRING.sub(adapted, text) if "\\u" in text else text


SQLITE: Types = {
    "str": ("TEXT", None),
    **dict.fromkeys(["int", "bool"], ("INTEGER", None)),
    # NUMERIC would turn the decimal 5.00 into an integer, whose half is 2.
    **dict.fromkeys(["float", "Decimal", "timedelta"], ("REAL", None)),
    "bytes": ("BLOB", None),
    **dict.fromkeys(["number", "mixed"], ("", None)),
}
EXACT_TEXT = "TEXT NULL"
"""The type of a second column in SQLite, which has exact texts.

To SQLite it equals `TEXT`. The mirror tells by it such a column from that of a removed field.
"""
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
