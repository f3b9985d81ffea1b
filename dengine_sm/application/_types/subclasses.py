"""Converts an instance of a subclass of `str`, `int`, `float` or `bytes` to its plain value.

Examples are `HTTPStatus.OK` and a `numpy.float64`. The encoders convert such an instance when they
meet one, so a value of the exact class costs nothing more.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextvars import ContextVar
from operator import call
from typing import Any

from dengine_sm.application._types.misfits import IS_REPLAYING

_CONVERTERS: dict[type, Callable[[Any], object]] = {
    str: str.__str__,
    int: int.__int__,
    float: float.__float__,
    bytes: bytes.__bytes__,
}
"""The methods of the base classes themselves, because a subclass may override them."""

NEEDS_EXACT_CLASSES = ContextVar("needs_exact_classes", default=False)
"""True while the encoders have to refuse the instances that they would otherwise convert."""


def plain_value(value: object) -> object:
    """Return the plain value of a subclass's instance. A `bool` and other values stay the same."""
    cls = type(value)
    for base, convert in _CONVERTERS.items():
        if issubclass(cls, base) and cls is not bool:
            return convert(value)
    return value


def value_to_encode(value: object) -> object:
    """Return what an encoder tries in place of a value whose class it does not take.

    A call in a log of `machine NAME/1` has failed for a subclass, so its replay converts nothing.
    """
    if NEEDS_EXACT_CLASSES.get() or IS_REPLAYING.get():
        return value
    return plain_value(value)


def encode_exactly(
    encoders: Sequence[Callable[[Any], Any]], values: Sequence[object]
) -> list[Any] | None:
    """Encode each value with its encoder; return None if a value is wrong or has to be converted.

    An immutable value that passes can be handed on as it is, without a copy.
    """
    token = NEEDS_EXACT_CLASSES.set(True)
    try:
        return [*map(call, encoders, values)]
    except TypeError:
        return None
    finally:
        NEEDS_EXACT_CLASSES.reset(token)
