"""Parses JSON with limits on the size of numbers, and writes JSON with numbers of any size."""

from __future__ import annotations

import json
import re
from decimal import MAX_EMAX, MAX_PREC, Context, Decimal
from functools import partial
from typing import Any, NoReturn

import attrs

_MOST_EXPONENT = 400
"""The largest decimal exponent of a number in a caller's JSON. Every float is within this limit."""
_SHORT_BITS = 2000


class LimitError(TypeError):
    """A number in a caller's JSON is too large, or is not finite."""


@attrs.frozen
class Limits:
    """The largest number that a caller may send. Arithmetic on a huge one would block the node."""

    digits: int

    def check(self, number: str) -> str:
        """Return the text of a number unchanged, or raise `LimitError` if it exceeds the limits."""
        digits, _, exponent = number.strip().lower().partition("e")
        if "n" in digits:  # only NaN and Infinity have this letter
            raise LimitError(f"expected a finite number, observed {number:.20}")
        is_long = len(digits.lstrip("+-").replace(".", "")) > self.digits
        if is_long or Decimal(exponent or 0).copy_abs() > _MOST_EXPONENT:
            raise LimitError(
                f"the number {number:.20} is too large: expected at most {self.digits} digits, "
                f"and an exponent within ±{_MOST_EXPONENT}"
            )
        return number


HTTP = Limits(400)
SHELL = Limits(4300)
"""The limits for the command line: as many digits as Python's `int` parses by default."""


def loads(text: str, limits: Limits | None) -> Any:
    """Decode JSON, with fractions as `Decimal`; raise ValueError if the text is not JSON."""
    if limits is None:
        return json.loads(text, parse_float=Decimal, parse_constant=Decimal)
    return json.loads(
        text,
        parse_int=lambda number: int(limits.check(number)),
        parse_float=lambda number: Decimal(limits.check(number)),
        parse_constant=_constant,
    )


def _constant(text: str) -> NoReturn:
    raise ValueError(f"{text} is no JSON value")


def dumps(data: Any, *, ensure_ascii: bool = False, default: Any = None) -> str:
    """Encode as `json.dumps` does, but escape every character that is not printable.

    An integer may have any length. `default` is that of `json.dumps`. If it is not given, a
    `Decimal` is written as a JSON number.
    """
    try:
        text = json.dumps(data, ensure_ascii=ensure_ascii, default=default)
        return text if text.isprintable() else re.sub("[^ -~]", _escaped, text)
    except (TypeError, ValueError):
        if type(data) is int or type(data) is Decimal:
            return str(_decimal(data) if type(data) is int else data)
        if not isinstance(data, list | dict):
            raise

    write = partial(dumps, ensure_ascii=ensure_ascii, default=default)
    if isinstance(data, list):
        return f"[{', '.join(map(write, data))}]"
    return f"{{{', '.join(f'{write(key)}: {write(value)}' for key, value in data.items())}}}"


def _escaped(found: re.Match[str]) -> str:
    return found[0] if found[0].isprintable() else json.dumps(found[0])[1:-1]


def _decimal(number: int) -> Decimal:
    """Convert an integer of any size to `Decimal`.

    `Decimal(number)` takes quadratic time, so the high and the low bits of a large integer are
    converted separately.
    """
    if number.bit_length() <= _SHORT_BITS:
        return Decimal(number)
    exact = Context(prec=MAX_PREC, Emax=MAX_EMAX)
    bits = number.bit_length() // 2
    high = number >> bits
    low = number & ((1 << bits) - 1)
    return exact.fma(_decimal(high), exact.power(2, bits), _decimal(low))
