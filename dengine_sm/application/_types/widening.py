"""Reads and writes scalars whose type was widened, such as from `int` to `Decimal`.

Old rows are not rewritten, so a value may have the data of any narrower type. The schema shows that
with a shape of this form:

    {"kind": "widened", "name": "Decimal"}
"""

from __future__ import annotations

from ast import literal_eval
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from typing import Any

import attrs

from dengine_sm.application._types.scalars import Codec, with_class
from dengine_sm.application._types.shapes import ChoiceShape, ScalarShape, Shape

_WIDER = {"bool": ("int", "float", "Decimal"), "int": ("float", "Decimal")}
_LONGEST_DIGITS = 4000
"""The most digits of a `Decimal` that may become an `int`; 1E+999999999 would take all memory."""


def is_narrower(shape: Shape, kind: str) -> bool:
    """Tell whether each value of `shape` equals some value of the scalar kind `kind`."""
    if not isinstance(shape, ChoiceShape) or shape.kind != "literal":
        return kind in _WIDER.get(shape.value_kind, ())
    names = {type(choice).__name__ for choice in _choices(shape)}
    return all(kind in (name, *_WIDER.get(name, ())) for name in names)


def _choices(literal: ChoiceShape) -> list[Any]:
    try:
        return [*map(literal_eval, literal.members)]
    except (ValueError, SyntaxError):  # the `Literal` has a member of an enum
        return [...]


def widened(kind: str, data: Any) -> Any:
    """Convert stored data of a narrower type, such as an `int`, to data for the wider `kind`."""
    if type(data) not in (int, bool) or kind == "bool":
        return data
    with suppress(OverflowError):
        if kind == "float" and float(data) == data:
            return float(data)
    return int(data)


def narrowed(shape: Shape, value: Any) -> Any:
    """Return the value of the narrower `shape` that equals `value`, or raise TypeError."""
    kind = shape.value_kind
    candidates: list[Any] = []
    if isinstance(shape, ChoiceShape) and kind == "literal":
        candidates = _choices(shape)
    elif kind == "bool":
        candidates = [False, True]

    with suppress(ValueError, ArithmeticError, TypeError):  # NaN, or no number
        if kind == "int" and (type(value) is not Decimal or value.adjusted() < _LONGEST_DIGITS):
            candidates = [int(value)]
        for candidate in candidates:
            if candidate == value:
                return candidate

    raise TypeError(f"expected {shape.name}, observed {with_class(value)}")


def adapted(codec: Codec, shape: ScalarShape, refuse: Callable[[str], Exception]) -> Codec:
    """Adapt a scalar's or `Literal`'s codec to stored data of a wider or narrower type.

    For example, the code has `Decimal`, but old rows hold an `int`. Or the code still has `int`,
    but newer code has stored a `Decimal`.

    Args:
        codec: the codec of the code's own type.
        shape: says how the stored type differs. Its `wide` is set if the stored type is wider. Its
            `narrow` is set if the stored type is narrower, until the wider type is deployed.
        refuse: makes the error for writing a value that the narrower stored type cannot hold.
    """

    def decode_wide(data: Any) -> Any:
        is_decimal = shape.wide == "Decimal" and type(data) is str
        return codec.decode(narrowed(shape, Decimal(data) if is_decimal else data))

    def encode_narrow(value: Any) -> Any:
        assert shape.narrow is not None
        codec.encode(value)
        with suppress(TypeError):
            data = narrowed(shape.narrow, value)
            # A `Decimal` such as 5.00 is refused, because it would lose its zeros.
            if type(value) is not Decimal or str(value) == str(int(data)):
                return data
        raise refuse(f"a {shape.name} where the stored type is {shape.narrow.name}")

    if shape.wide:
        return attrs.evolve(codec, decode=decode_wide)
    return Codec(
        encode_narrow if shape.narrow else codec.encode,
        lambda data: codec.decode(widened(shape.name, data)),
        codec.identify,
    )
