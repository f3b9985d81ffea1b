"""Refuses a lookup in a table that mixes up the two kinds of fraction, `float` and `Decimal`.

Python compares them exactly, so `4.99` would silently miss the key `Decimal("4.99")`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from decimal import Decimal

from dengine_sm.application._refused_code import RefusedCode, refuse
from dengine_sm.application._types.values import OneOf, Type

_FRACTIONS = frozenset([float, Decimal])


def has_fractions(types: Iterable[Type]) -> bool:
    """Tell whether a value of one of `types` may be or contain a `float` or a `Decimal`."""
    return any(part.classes & _FRACTIONS for type_ in types for part in type_.reachable())


def require_exact(types: Iterable[Type], value: object) -> None:
    """Raise TypeError if `value` has one kind of fraction where `types` allow only the other."""
    if isinstance(value, float):
        if _fractions_of(types) == {Decimal} and math.isfinite(value):
            refuse(RefusedCode.INEXACT_LOOKUP, "float", "Decimal")
    elif isinstance(value, Decimal):
        if _fractions_of(types) == {float} and not _equals_a_float(value):
            refuse(RefusedCode.INEXACT_LOOKUP, "Decimal", "float")
    elif isinstance(value, tuple):
        tuples = [member for member in _members(types) if _is_tuple(member)]
        for position, item in enumerate(value):
            require_exact(_item_types(tuples, position), item)


def _fractions_of(types: Iterable[Type]) -> set[type]:
    return {cls for type_ in types for cls in type_.classes & _FRACTIONS}


def _equals_a_float(number: Decimal) -> bool:
    return not number.is_finite() or Decimal.from_float(float(number)) == number


def _members(types: Iterable[Type]) -> Iterator[Type]:
    for type_ in types:
        yield from type_.parts if isinstance(type_, OneOf) else [type_]


def _is_tuple(type_: Type) -> bool:
    return any(issubclass(cls, tuple) for cls in type_.classes)


def _item_types(tuples: Iterable[Type], position: int) -> list[Type]:
    """Return the types that the item at `position` has in any of some tuple types."""
    types: list[Type] = []
    for type_ in tuples:
        is_open = type_.kind == "tuple of any"
        types += type_.parts if is_open else type_.parts[position : position + 1]
    return types
