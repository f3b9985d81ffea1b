"""Extreme and malformed ("hostile") values for the fields of a command, to provoke errors."""

from __future__ import annotations

import math
import re
import struct
from collections.abc import Iterator, Sequence
from typing import Any

from dengine_sm._base import codec
from dengine_sm.conformance._commands.messages import ENCODERS, MOST_FIELDS, Field, bytes_of

_NUMBERS = (2**63, math.nan, -1, 2**63 - 1, math.inf, 0, 1.5, 10**400, 1e308, -(2**63) - 1, 2**32)
_TEXTS = ("", "\0", "1", "\u00e9\u00b2\U0001f600", "a\nb\r\t c,=:|", "'\"\\%s{0}(", "a/b", ".")
_ODD_TEXTS = (
    *("a\u2028b\u2029c", "a\x85b", "a\x0bb\x0cc\x1cd\x1ee\x1ff", "a\rb", "a\nb", "a\tb", "a\0b"),
    *("\ufeffa", " a\u00a0 ", "a\udc80", "a\\nb\\", '"a', "a'b;--", "#a,b=c:d|e", "007", "a*%_"),
    "E\u0301\u0130\u00df\ufb01",
)
"""Texts that file formats, parsers and collations tend to alter. They are separate texts, so that a
machine's refusal of one character does not hide a fault with another.
"""
ODD_KEYS = [text.encode(errors="surrogatepass") for text in _ODD_TEXTS]
_OTHERS: tuple[Any, ...] = (None, True, [], {}, [1, "a"], [[]], {"a": {}}, "NaN", "x" * 70_000)
_VALUES = (*_NUMBERS, *_TEXTS, *_OTHERS)
ODD_VALUES = (*_NUMBERS, *_TEXTS, *_ODD_TEXTS, *_OTHERS[:-1])
"""Short values of any type that a machine may not expect."""
_NUMERAL = re.compile(r"[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?")
_NUMERALS = ("1e30", "Infinity", "-1", "9" * 5000, "sNaN", "1e-30", "1e999999999")
_DAY = re.compile(r"\d{4}-\d\d-\d\d")
_DAYS = ("9999-12-31", "0001-01-01", "2024-02-29", "2023-02-30", "0000-00-00", "10000-01-01")
_INSTANTS = ("9999-12-31T23:59:59-23:59", "0001-01-01T00:00:00+23:59", "2024-01-01T00:00:00")
_DEPTHS = (600, 300, 5000)
"""The depths of nested lists to try. A parser accepts the two smaller depths, but code that copies
or encodes the parsed value may still exceed the recursion limit.
"""
_DIGITS = (b"9" * 4300, b"9" * 5000)
"""The longest integer that Python converts to and from text, and a longer one."""
_HOSTILE = {
    "json": [
        b'"\\ud800"',
        *(b"[" * depth + b"]" * depth for depth in _DEPTHS),
        *map(ENCODERS["json"], _VALUES),
        *_DIGITS,
        b"1e999",
        b'"\xff"',
        b'{"a":' * 600 + b"1" + b"}" * 600,
    ],
    "cbor": [
        *(b"\x81" * depth + b"\0" for depth in _DEPTHS),
        *map(codec.encode, (*_VALUES, b"", b"\xff\0", {1: 1, "a": 1}, 10**5000)),
        b"\x63\xed\xa0\x80",  # a surrogate
        b"\xf7",  # undefined
        b"\xc1\0",  # a date
        b"\xd9\x01\x02\x81\0",  # a set
        b"\xd9\xff\x00\0",  # an unknown tag
        b"\xd8\x1c\x81\xd8\x1d\0",  # an array that contains itself
        b"\x9b" + b"\xff" * 8,  # more items than there are bytes
    ],
    "words": [b"\xff", b"\xed\xa0\x80", *map(bytes_of, ("\u00b2", *_DIGITS, *_VALUES, "-"))],
}

FIXED: Sequence[bytes] = (
    *(b"[" * 100_000, b'{"a":' * 20_000, b"\x81" * 100_000, b"(" * 1000, b"\xff" * 9, bytes(64)),
    *(b" ", b"\n", b"\0", b"\x80", b"\xef\xbb\xbf{}", b"\xff\xfe{\0}\0", b"-" * 10_000 + b"1"),
    *dict.fromkeys(value for values in _HOSTILE.values() for value in values if value),
)
"""Whole commands that are extreme or malformed, to try whatever format the machine uses."""


def with_odd_texts(field: Field) -> list[bytes]:
    """Return variants of the field's command, with each of `_ODD_TEXTS` in the field.

    The list is empty if the field takes no text. A CBOR text gets no surrogate.
    """
    if not field.takes_text:
        return []
    if field.form == "words" or isinstance(field.value, bytes):
        return [*map(field.holding, ODD_KEYS)]
    return [
        field.holding(text) for text in _ODD_TEXTS if field.form == "json" or "\udc80" not in text
    ]


def mutants_of(field: Field) -> list[bytes]:
    """Return variants of the field's command, each with an extreme or malformed value in it."""
    if field.form == "raw":
        return [*map(field.spliced, _extremes(len(field.value)))]
    similar = _lookalikes(bytes_of(field.value)) if field.takes_text else _reshaped(field.value)
    return [*map(field.holding, similar), *map(field.spliced, _HOSTILE[field.form])]


def _extremes(size: int) -> list[bytes]:
    """Return the extreme integers and floats of `size` bytes, in both byte orders."""
    values = [b"\xff" * size, bytes(size), b"\x7f".ljust(size, b"\xff"), b"\x80".ljust(size, b"\0")]
    values += [struct.pack(">d", math.inf)] if size == 8 else []
    return list(dict.fromkeys(ordered for value in values for ordered in (value, value[::-1])))


def _reshaped(value: Any) -> Iterator[Any]:
    """Yield variants of a dict or list, with an item missing or with extra items."""
    if isinstance(value, dict):
        for missing in list(value)[:MOST_FIELDS]:
            yield {key: item for key, item in value.items() if key != missing}
        yield value | {"extra": 1}
    elif isinstance(value, list) and value:
        yield from (value[:-1], value[1:], [*value, None], value * 2, value[:1] * 1100)


def _lookalikes(value: bytes) -> Sequence[str]:
    """Return extreme numbers or dates as texts, if `value` is a text that looks like one."""
    text = value.decode("latin-1")
    if day := _DAY.match(text):
        return [*(extreme + text[day.end() :] for extreme in _DAYS), *_INSTANTS]
    return _NUMERALS if _NUMERAL.fullmatch(text) else ()


def truncations(command: bytes) -> list[bytes]:
    """Return variants of a command that are cut short, or have extra bytes after their end."""
    ends = sorted({*range(1, len(command), 1 + len(command) // 12), max(len(command) - 1, 0)})
    return [*(command[:end] for end in ends), command + b"\0", command + b" x", command * 2]
