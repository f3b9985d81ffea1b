"""Sort keys, which are byte strings that sort in the same order as the values that they stand for.

No sort key is a prefix of another. Sort keys are stored, so each depends on its value alone. Values
of different kinds sort in this order: None, numbers, text, bytes, datetimes, dates, times,
durations, UUIDs, enum members (by name; see `enums.py`), tuples.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from functools import lru_cache
from types import NoneType
from typing import Any, TypeAlias
from uuid import UUID

import attrs

from dengine_sm.application._types.replacements import without_time_zone
from dengine_sm.application._types.scalars import EPOCH, with_class

SORTABLE = (NoneType, int, float, Decimal, str, bytes, date, time, timedelta, UUID, Enum, tuple)
TUPLE = b"\x50"
"""The first byte of a tuple's sort key. The sort keys of its items follow, and then a zero byte."""

_MICROSECOND = timedelta(microseconds=1)
_INVERTED = bytes(range(255, -1, -1))
_SHORT_INTEGER = 10**30
_KEPT_INTEGERS = 4096
"""The sort keys of integers below this limit are cached, because the leading parts of tuple keys
are mostly small numbers, which many rows share.
"""
_BIAS = 1 << 31
_SHORT_STARTS = [b"\x14" + (_BIAS + digits).to_bytes(4) for digits in range(31)]
"""How the sort key of a short positive integer begins, by the number of its digits."""
_LEAF = re.compile(
    rb"[\x01\x11\x13\x15\x16]|\x14.{4}\d*\0|\x12.{4}[^\xff]*\xff|\x34.{16}"
    rb"|[\x20\x21](?:[^\0]|\0\xff)*+\0\x01",
    re.DOTALL,
)
_WRAPPERS = b"\x30\x31\x32\x33\x40"
"""The first bytes of the sort keys that wrap another sort key: those of times and enum members."""
_FIRST_BYTES: tuple[tuple[Any, bytes], ...] = (
    (int | float | Decimal, b"\x11\x12\x13\x14\x15\x16"),
    *((str, b"\x20"), (bytes, b"\x21"), (datetime, b"\x30"), (date, b"\x31")),
    *((time, b"\x32"), (timedelta, b"\x33"), (UUID, b"\x34")),
)

Parsed: TypeAlias = "bytes | list[Parsed]"
"""A parsed sort key: bytes, or for a tuple a list of its items."""


@attrs.frozen
class Member:
    """A member of an enum or a flag, for code that does not have its class."""

    names: str | tuple[Any, ...]
    of: str = ""
    """The stored name of the member's enum class."""

    @classmethod
    def for_(cls, member: Enum, of: str) -> Member:
        """Return the `Member` for an enum member, given the stored name of its class."""
        return cls(_names_in(member) if isinstance(member, Flag) else member.name, of)


def sort_key(value: Any) -> bytes:
    """Return the sort key of a value; equal values have equal keys.

    Raises:
        TypeError: the value cannot be sorted, such as a dict or a datetime without a time zone.
    """
    if type(value) is int and 0 < value < _SHORT_INTEGER:
        digits = b"%d" % value
        return _SHORT_STARTS[len(digits)] + digits.rstrip(b"0") + b"\0"

    if type(value) is tuple:
        return b"%b%b\0" % (TUPLE, b"".join(map(sort_key, value)))
    if type(value) is date or type(value) is datetime:
        return _time(value)
    if type(value) is not str and isinstance(value, Enum):
        return b"\x40" + sort_key(_names_in(value) if isinstance(value, Flag) else value.name)
    if isinstance(value, str):
        return b"\x20" + _ended(value.encode(errors="surrogatepass"))
    if value is None:
        return b"\x01"
    if isinstance(value, int | float | Decimal):
        return _number(Decimal.from_float(value) if isinstance(value, float) else Decimal(value))
    if isinstance(value, tuple):
        return sort_key(tuple(value))
    if isinstance(value, bytes):
        return b"\x21" + _ended(value)
    if isinstance(value, UUID):
        return b"\x34" + value.bytes
    if isinstance(value, Member):
        return b"\x40" + sort_key(value.names)
    return _time(value)


class _PartKeys(dict[int | str, bytes]):
    """Maps an integer or text to its sort key, and caches the sort keys of small integers."""

    def __missing__(self, part: int | str) -> bytes:
        key = sort_key(part)
        if type(part) is int and 0 <= part < _KEPT_INTEGERS:
            self[part] = key
        return key


_part_key = _PartKeys().__getitem__


def plain_tuple_key(parts: Iterable[int | str]) -> bytes:
    """Return the sort key of a tuple whose items have exactly the class `int` or `str`."""
    return b"%b%b\0" % (TUPLE, b"".join(map(_part_key, parts)))


def parse(keys: bytes, at: int = 0) -> tuple[Parsed, int]:
    """Parse the sort key that begins at the offset `at`; return it, and the offset after it.

    Raises:
        ValueError: no sort key begins there.
    """
    if keys[at : at + 1] == TUPLE:
        items: list[Parsed] = []
        at = at + 1
        while keys[at : at + 1] != b"\0":
            item, at = parse(keys, at)
            items.append(item)
        return items, at + 1

    if at < len(keys) and keys[at] in _WRAPPERS:
        end = parse(keys, at + 1)[1]
    elif leaf := _LEAF.match(keys, at):
        end = leaf.end()
    else:
        raise ValueError("not a sort key")

    return keys[at:end], end


@lru_cache(256)
def first_bytes(cls: type) -> bytes:
    """Return all possible first bytes of the sort keys of values that are comparable with `cls`."""
    starts = next((first for base, first in _FIRST_BYTES if issubclass(cls, base)), b"")
    return starts + b"\x40" if issubclass(cls, Enum) else starts


def joined(parsed: Parsed) -> bytes:
    """Turn a sort key from `parse` back into bytes."""
    return parsed if isinstance(parsed, bytes) else TUPLE + b"".join(map(joined, parsed)) + b"\0"


def _names_in(flags: Flag) -> tuple[Any, ...]:
    """Return a flag's unnamed bits as one number, followed by the names of its other bits."""
    return flags.value & ~sum(flag.value for flag in flags), *sorted(
        str(flag.name) for flag in flags
    )


def _ended(data: bytes) -> bytes:
    return data.replace(b"\0", b"\0\xff") + b"\0\1"


def _magnitude(exponent: int, digits: bytes) -> bytes:
    return (exponent + _BIAS).to_bytes(4, "big") + digits.rstrip(b"0") + b"\0"


def _number(value: Decimal) -> bytes:
    if value.is_nan():
        return b"\x16"  # after all numbers, as in PostgreSQL
    if value.is_infinite():
        return b"\x11" if value.is_signed() else b"\x15"
    if value.is_zero():
        return b"\x13"
    if abs(value.adjusted()) >= _BIAS - 1:
        raise TypeError(f"expected a number with a smaller exponent, observed {value!r:.80}")
    key = _magnitude(value.adjusted() + 1, "".join(map(str, value.as_tuple().digits)).encode())
    return b"\x12" + key.translate(_INVERTED) if value.is_signed() else b"\x14" + key


def _time(value: Any) -> bytes:
    if isinstance(value, datetime):
        if value.utcoffset() is None:
            raise without_time_zone(value)
        return b"\x30" + sort_key((value - EPOCH) // _MICROSECOND)

    if isinstance(value, date):
        return b"\x31" + sort_key(value.toordinal())

    if isinstance(value, time):
        offset = value.utcoffset()
        since = timedelta(0, value.second, value.microsecond, 0, value.minute, value.hour)
        return b"\x32" + sort_key(((since - (offset or timedelta())), offset is not None))

    if isinstance(value, timedelta):
        return b"\x33" + sort_key(value // _MICROSECOND)

    raise TypeError(
        f"expected a number, text, bytes, a time, an enum or a tuple, observed {with_class(value)}"
    )
