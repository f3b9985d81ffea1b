"""Arguments for a method that refuses all small values, as one with a minimum amount does."""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection, Iterator
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal
from typing import Any

from dengine_sm.conformance._application.arguments import (
    LARGEST_INTEGER,
    Arguments,
    Replacer,
)
from dengine_sm.conformance._application.pools import Constants

_LARGEST_NUMBER = 10**12
_LONGEST_TEXT = 1000
_LONGEST_DURATION = timedelta(days=3660)
_UNITS_S = 0.001, 1, 60, 3600, 86_400


def raised(arguments: Arguments, replacer: Replacer, constants: Constants) -> Iterator[Arguments]:
    """Yield variants of `arguments`, each with one value set to a constant or just above it.

    `constants` are literals from the machine's code, such as a minimum amount. The smallest come
    first. A text is padded to that length. A value that one of the user's strategies has drawn
    stays as it is.
    """
    present: list[Any] = []

    def collect(_name: str, _classes: Collection[Any], value: Any) -> Any:
        present.append(value)
        return value

    replacer.replaced(arguments, collect)
    for number in _numbers_in(constants):
        for place, value in enumerate(present):
            for replacement in _values_at(number, value):
                yield _with_value(arguments, replacer, place, replacement)


def _numbers_in(constants: Constants) -> list[Decimal]:
    """Return the positive numbers among `constants`, and each of them plus one, in rising order.

    A text such as the "5" in `Decimal("5")` counts as a number. Very large numbers are left out.
    """
    numbers: set[Decimal] = set()
    for constant in constants:
        with suppress(ArithmeticError):  # most texts are not numbers
            number = Decimal(str(constant))
            if 0 < number <= _LARGEST_NUMBER:
                numbers.update((number, number + 1))
    return sorted(numbers)


def _values_at(number: Decimal, value: Any) -> list[Any]:
    """Return replacements for `value`, of the same class, whose amount or length is `number`.

    For a duration, `number` is read in each of several units. The list is empty if the class has no
    amount or length, or if `number` is too small or too large to be worth trying.
    """
    whole = math.ceil(number)
    if type(value) is int:
        # Smaller integers are drawn by default, and the method has refused them.
        return [whole] if whole > LARGEST_INTEGER else []
    if type(value) in (float, Decimal):
        return [type(value)(number)]
    if type(value) in (str, bytes) and len(value) < whole <= _LONGEST_TEXT:
        return [value.ljust(whole, "a" if isinstance(value, str) else b"a")]

    if type(value) is timedelta:
        durations_s = [whole * unit_s for unit_s in _UNITS_S]
        longest_s = _LONGEST_DURATION.total_seconds()
        return [timedelta(seconds=seconds) for seconds in durations_s if seconds <= longest_s]

    return []


def _with_value(arguments: Arguments, replacer: Replacer, place: int, other: Any) -> Arguments:
    """Return a copy of `arguments` in which one value, possibly a nested one, is `other`.

    `place` numbers that value from 0, in the order in which `replacer` visits the values.
    """
    places = itertools.count()
    return replacer.replaced(
        arguments, lambda _name, _classes, value: other if next(places) == place else value
    )
