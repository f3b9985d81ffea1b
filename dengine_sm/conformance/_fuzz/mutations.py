"""Finds the fields of a command in JSON, CBOR, words or raw bytes, and values that harm them."""

from __future__ import annotations

import json
import math
import re
import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import attrs

from dengine_sm._base import codec

_MARK = "\1field\1"
"""A placeholder for a field's value. The encoded command is split at it, into the bytes before and
after the field.
"""
_WORD = re.compile(rb"[^\s:,;=|\0]+")
_MOST_CHILDREN = 8
_MOST_DEPTH = 4
_MOST_OFFSET = 24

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
"""The depths of nested values to try. A parser accepts the two smaller depths, at which a copy or
an encoder may still exceed the recursion limit.
"""


def _json(value: Any) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def _word(value: Any) -> bytes:
    return value if isinstance(value, bytes) else str(value).encode()


_ENCODERS: dict[str, Callable[[Any], bytes]] = {"json": _json, "cbor": codec.encode, "word": _word}
_DIGITS = (b"9" * 4300, b"9" * 5000)
"""The longest integer that Python converts to and from text, and a longer one."""
_HOSTILE = {
    "json": [
        b'"\\ud800"',
        *(b"[" * depth + b"]" * depth for depth in _DEPTHS),
        *map(_json, _VALUES),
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
    "word": [b"\xff", b"\xed\xa0\x80", "\u00b2".encode(), *_DIGITS, *map(_word, _VALUES), b"-"],
}

FIXED: Sequence[bytes] = (
    *(b"[" * 100_000, b'{"a":' * 20_000, b"\x81" * 100_000, b"(" * 1000, b"\xff" * 9, bytes(64)),
    *(b" ", b"\n", b"\0", b"\x80", b"\xef\xbb\xbf{}", b"\xff\xfe{\0}\0", b"-" * 10_000 + b"1"),
    *dict.fromkeys(value for values in _HOSTILE.values() for value in values if value),
)
"""Commands that are hostile whatever the format."""


@attrs.frozen
class CommandField:
    """A field of an encoded command, with the bytes around it, so that it can be replaced."""

    form: str
    """How the field is encoded: `json`, `cbor`, `word` or `raw`."""
    path: tuple[Any, ...]
    """The field's position within its command, which identifies the same field in other commands.
    """
    value: Any
    before: bytes
    after: bytes

    def holding(self, value: str | bytes | int) -> bytes:
        """Return the command with `value` in this field.

        If the field is a run of raw bytes, `value` must be a number, and is cut to the field's
        size.
        """
        if self.form == "raw":
            size = len(self.value)
            return self.before + int.to_bytes(int(value) % 256**size, size) + self.after
        return self.before + _ENCODERS[self.form](value) + self.after

    def with_odd_texts(self) -> list[bytes]:
        """Return a variant of the command for each of `_ODD_TEXTS`, if this field is a text."""
        if self.form == "raw" or not isinstance(self.value, str | bytes):
            return []
        if isinstance(self.value, bytes):
            return [*map(self.holding, ODD_KEYS)]
        return [
            self.holding(one) for one in _ODD_TEXTS if self.form == "json" or "\udc80" not in one
        ]

    def mutants(self) -> list[bytes]:
        """Return a variant of the command for each hostile value in this field."""
        if self.form == "raw":
            values = _extremes(len(self.value))
        else:
            similar = [*_reshaped(self.value), *_lookalikes(self.value)]
            values = [*map(_ENCODERS[self.form], similar), *_HOSTILE[self.form]]
        return [self.before + value + self.after for value in values]


def _extremes(size: int) -> list[bytes]:
    """Return the extreme integers and floats of `size` bytes, in both byte orders."""
    values = [b"\xff" * size, bytes(size), b"\x7f".ljust(size, b"\xff"), b"\x80".ljust(size, b"\0")]
    values += [struct.pack(">d", math.inf)] if size == 8 else []
    return list(dict.fromkeys(one for value in values for one in (value, value[::-1])))


def _reshaped(value: Any) -> Iterator[Any]:
    """Yield variants of a dict or list, with an item missing or with extra items."""
    if isinstance(value, dict):
        for missing in list(value)[:_MOST_CHILDREN]:
            yield {key: item for key, item in value.items() if key != missing}
        yield value | {"extra": 1}
    elif isinstance(value, list) and value:
        yield from (value[:-1], value[1:], [*value, None], value * 2, value[:1] * 1100)


def _lookalikes(value: Any) -> Sequence[str]:
    """Return extreme numbers or dates as texts, if `value` is a text that looks like one."""
    text = value.decode("latin-1") if isinstance(value, bytes) else value
    if not isinstance(text, str):
        return ()
    if day := _DAY.match(text):
        return [*(one + text[day.end() :] for one in _DAYS), *_INSTANTS]
    return _NUMERALS if _NUMERAL.fullmatch(text) else ()


def truncations(command: bytes) -> list[bytes]:
    """Return variants of a command that are cut short, or have extra bytes after their end."""
    ends = sorted({*range(1, len(command), 1 + len(command) // 12), max(len(command) - 1, 0)})
    return [*(command[:end] for end in ends), command + b"\0", command + b" x", command * 2]


def fields_of(command: bytes) -> list[CommandField]:
    """Return the fields of a command; an opcode may precede its JSON or CBOR."""
    brackets = [match.start() for match in re.finditer(rb"[{\[]", command[:_MOST_OFFSET])]
    for at in (0, *brackets[:1]):
        with suppress(ValueError, RecursionError):
            if isinstance(value := json.loads(command[at:].decode()), dict | list):
                return list(_structured("json", command[:at], value))
    for at in (0, 1):
        with suppress(Exception):  # not everything that decodes can be encoded
            if isinstance(value := codec.decode_any(command[at:]), dict | list) and (
                len(codec.encode(value)) >= len(command) - at  # or its start is CBOR by chance
            ):
                return list(_structured("cbor", command[:at], value))
    words = [
        CommandField("word", (number,), word[0], command[: word.start()], command[word.end() :])
        for number, word in enumerate(_WORD.finditer(command))
    ][:_MOST_CHILDREN]
    if command.isascii() and command.decode().isprintable():
        return words
    return words + [
        CommandField("raw", (at, size), command[at : at + size], command[:at], command[at + size :])
        for size in (8, 4, 2, 1)
        for at in range(min(len(command) - size + 1, _MOST_OFFSET))
    ]


def _structured(form: str, opcode: bytes, whole: Any) -> Iterator[CommandField]:
    encode = _ENCODERS[form]
    for path, value, marked in _places(whole, ()):
        before, _, after = encode(marked).partition(encode(_MARK))
        yield CommandField(form, (opcode, *path), value, opcode + before, after)


def _places(value: Any, path: tuple[Any, ...]) -> Iterator[tuple[tuple[Any, ...], Any, Any]]:
    """Yield (path, part, marked) for a decoded value and for each part that is nested in it.

    `marked` is a copy of the whole value, with `_MARK` in place of the part.
    """
    yield path, value, _MARK
    if len(path) >= _MOST_DEPTH:
        return
    if isinstance(value, list):
        for at, item in enumerate(value[:_MOST_CHILDREN]):
            for inner, part, marked in _places(item, (*path, at)):
                yield inner, part, [*value[:at], marked, *value[at + 1 :]]
    elif isinstance(value, dict):
        for key in list(value)[:_MOST_CHILDREN]:
            for inner, part, marked in _places(value[key], (*path, key)):
                yield inner, part, value | {key: marked}
        for key in list(value)[:1] if path else ():  # nested keys are often the caller's data
            renamed = {_MARK if one == key else one: item for one, item in value.items()}
            yield (*path, "a key"), key, renamed
