"""Turns what any machine's `next_deadline` returns into whole milliseconds."""

from __future__ import annotations

import math
from contextlib import suppress
from decimal import Decimal
from fractions import Fraction
from numbers import Real
from operator import index
from typing import SupportsIndex

from dengine_sm._base.signatures import class_of
from dengine_sm.errors import ContractViolationError

_NEVER_MS = 2**64
"""No entry has such a time."""


def whole_deadline(result: object, machine: object) -> int | None:
    """Return the first `elapsed_ms` at which a result of `next_deadline` is due; None for never.

    Raises:
        PluginError: the result is NaN, or neither a number nor None.
    """
    if result is None or (type(result) is int and 0 <= result < _NEVER_MS):
        return result

    number = _number_in(result)
    if number is None:
        raise _violation(machine, type(result).__name__)
    if _is_nan(number):
        raise _violation(machine, "NaN")

    # The limits come first, because an infinity or a huge `Decimal` cannot be rounded.
    if number <= 0:
        return 0
    if number >= _NEVER_MS:
        return None
    return math.ceil(number)


def _number_in(result: object) -> int | float | Decimal | Fraction | None:
    """Return a result as a number that Python compares exactly; None if it is no number."""
    if isinstance(result, bool):
        return None
    if isinstance(result, SupportsIndex):
        with suppress(TypeError):  # every array of numpy has `__index__`
            return index(result)

    if isinstance(result, Decimal | Fraction):
        return result
    return float(result) if isinstance(result, Real) else None


def _is_nan(number: object) -> bool:
    if isinstance(number, Decimal):
        return number.is_nan()
    return isinstance(number, float) and math.isnan(number)


def _violation(machine: object, observed: str) -> ContractViolationError:
    name = class_of(machine).__name__
    finding = (
        f"next_deadline: returned {observed}, expected None, or a number of milliseconds on the "
        "clock of the entries' elapsed_ms"
    )
    return ContractViolationError(f"{name}.{finding}", name=name, findings=[finding])
