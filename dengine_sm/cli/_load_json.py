"""Reads JSON of any length in bounded memory, for `load`.

`json.loads` needs the whole text, and its result can be 40 times as large. So only values of up to
`WINDOW` characters are parsed at once, and larger ones are read part by part.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from decimal import MAX_EMAX, MIN_EMIN, Context, Decimal

WINDOW = 1 << 20
"""The length of the longest value that is parsed at once, in characters."""
UNREAD = object()
"""What `JsonReader.small_value` returns for a value that is malformed or longer than `WINDOW`."""

_DECODER = json.JSONDecoder()
_SPACE = re.compile(r"[ \t\r\n]*")
_STRING_PART = re.compile(
    r'(?:[^"\\\n]{1,256}|\\u[dD][89abAB]\w\w\\u[dD][c-fC-F]\w\w|\\u\w{4}|\\.){1,1024}'
)
"""Matches the next part of a JSON string, without splitting an escape or a surrogate pair.

A match is far shorter than `WINDOW`, so the end of the buffered text cannot cut an escape in two.
"""
_NUMBER_START = re.compile(r"-?(?:[1-9]|0(?![0-9]))")
_DIGITS = re.compile(r"[0-9]{1,8192}")
_ROUNDING = Context(prec=800, Emin=MIN_EMIN, Emax=MAX_EMAX, traps=[])
"""The decimal context for long numbers, which keeps as many digits as any float can have."""
_SIMPLE_ITEMS = re.compile(
    r'(?: ?(?:-?(?:0|[1-9][0-9]{0,99})(?:\.[0-9]+)?|"[\w ]*"|null|true|false|{}|\[]),){1,256}'
)
"""Matches a run of short items of an array, to skip them many times faster than one by one."""


class MalformedError(ValueError):
    """The text is not JSON at the character `offset`."""

    def __init__(self, problem: str, offset: int) -> None:
        super().__init__(problem)
        self.offset = offset


class JsonReader:
    """Reads a JSON text that arrives in pieces, from front to back.

    Its methods raise `MalformedError` if the text is not JSON.
    """

    def __init__(self, pieces: Iterator[str]) -> None:
        self._pieces = pieces
        self._text = ""
        self._index = 0
        self._dropped = 0

    @property
    def offset(self) -> int:
        """The number of characters that have been read, from the start of the whole text."""
        return self._dropped + self._index

    def peek(self, space: re.Pattern[str] = _SPACE) -> str:
        """Skip white space, and return the next character, which is empty at the end."""
        while True:
            char = self._text[self._index : self._index + 1]
            if char.isspace() and (match := space.match(self._text, self._index)):
                self._index = match.end()
                char = self._text[self._index : self._index + 1]
            if char:
                return char

            self._fill()
            if self._index == len(self._text):
                return ""

    def expect_end(self, space: re.Pattern[str] = _SPACE) -> None:
        """Check that only white space is left."""
        if self.peek(space):
            raise MalformedError("Extra data", self.offset)

    def small_value(self) -> object:
        """Parse the next value. If it is malformed or too long, leave it and return `UNREAD`."""
        self.peek()
        self._fill()
        try:
            value, end = _DECODER.raw_decode(self._text, self._index)
        except ValueError:  # also for the many digits before the point of a number that is cut off
            return UNREAD
        if end - self._index > WINDOW:
            return UNREAD

        self._index = end
        return value

    def string_parts(self) -> Iterator[str]:
        """Yield the next value, which is a string, in decoded parts."""
        self._expect('"', "Expecting a string in double quotes")
        start = self.offset - 1

        while text := self._whole_escapes():
            try:
                part, end = _DECODER.raw_decode(f'"{text}"')
            except json.JSONDecodeError as exc:
                raise MalformedError(exc.msg, self.offset + exc.pos - 1) from None
            self._index += end - 2
            yield part

        if not self._text.startswith('"', self._index):
            raise MalformedError("Unterminated string starting at", start)
        self._index += 1

    def long_number(self) -> float:
        """Read a number of any length, which has to have a fraction or an exponent.

        This is for the numbers that `small_value` cannot parse.
        """
        start = self.offset
        if not _NUMBER_START.match(self._text, self._index):
            raise MalformedError("Expecting value", start)

        is_negative = bool(self._take("-"))
        number = self._append_digits(Decimal(0))
        point = self.offset

        if self._take("."):
            number = self._append_digits(number)
            number = _ROUNDING.scaleb(number, point + 1 - self.offset)
        if self._take("eE"):
            sign = -1 if self._take("+-") == "-" else 1
            exponent = int(min(self._append_digits(Decimal(0)), Decimal(MAX_EMAX)))
            number = _ROUNDING.scaleb(number, sign * exponent)

        if self.offset == point:  # `json.loads` refuses such an integer too
            raise MalformedError("Too many digits in an integer", start)
        return -float(number) if is_negative else float(number)

    def items(self, brackets: str = "[]") -> Iterator[None]:
        """Yield before each item of an array; the caller then has to read or skip that item.

        With `brackets="{}"`, it does the same for the members of an object.
        """
        self._expect(brackets[0], f"Expecting {brackets[0]!r}")
        if self.peek() != brackets[1]:
            yield
            while self.peek() == ",":
                self._index += 1
                yield
        self._expect(brackets[1], "Expecting ',' delimiter")

    def names(self) -> Iterator[str]:
        """Yield the name of each member of an object; the caller then reads or skips its value.

        Of a long name, only the first part is yielded.
        """
        for _ in self.items("{}"):
            name = ""
            for part in self.string_parts():
                name = name or part
            self._expect(":", "Expecting ':' delimiter")
            yield name

    def skip_value(self) -> None:
        """Check the syntax of the next value, and move past it."""
        if self.small_value() is not UNREAD:
            return

        first = self.peek()
        if first == '"':
            for _ in self.string_parts():
                pass
        elif first == "[":
            for _item in self.items():
                if match := _SIMPLE_ITEMS.match(self._text, self._index):
                    self._index = match.end()
                self.skip_value()
        elif first == "{":
            for _name in self.names():
                self.skip_value()
        else:
            self.long_number()

    def _append_digits(self, number: Decimal) -> Decimal:
        """Read one or more digits, and return `number` with these digits appended."""
        start = self.offset
        self._fill()

        while match := _DIGITS.match(self._text, self._index):
            number = _ROUNDING.add(_ROUNDING.scaleb(number, len(match[0])), Decimal(match[0]))
            self._index = match.end()
            self._fill()

        if self.offset == start:
            raise MalformedError("Expecting a digit", start)
        return number

    def _take(self, chars: str) -> str:
        """Read the next character if it is one of `chars`; otherwise return an empty string."""
        char = self._text[self._index : self._index + 1]
        if char not in chars:
            return ""

        self._index += len(char)
        return char

    def _whole_escapes(self) -> str:
        """Return the next raw part of the string being read, without splitting an escape.

        The position does not move. The part may extend past the closing quote, and is empty at the
        end of the string.
        """
        self._fill()
        size = WINDOW // 64
        text = self._text[self._index : self._index + size]
        if len(text) == size and text[0] != '"' and "\\" not in text[-6:]:
            return text  # the usual case needs no pattern, which is several times slower

        match = _STRING_PART.match(self._text, self._index)
        return match[0] if match else ""

    def _expect(self, char: str, problem: str) -> None:
        if self.peek() != char:
            raise MalformedError(problem, self.offset)
        self._index += 1

    def _fill(self) -> None:
        # Buffer three characters more than `WINDOW`, to see whether a number of that length goes
        # on, as with `e+1`.
        while len(self._text) - self._index < WINDOW + 3:
            piece = next(self._pieces, None)
            if piece is None:
                return
            self._dropped += self._index
            self._text = self._text[self._index :] + piece
            self._index = 0
