"""Carries the caller's `decimal` context to the node, so a call computes as in a unit test.

A context other than the default is appended to the encoded call as a second CBOR item:
`[precision, rounding, least exponent, greatest exponent, capitals, clamp, [trap, ...]]`.
"""

from __future__ import annotations

import decimal
from collections.abc import Callable
from operator import attrgetter
from typing import Any, TypeVar

from dengine_sm._base.codec import decode_foreign, encode

T = TypeVar("T")

_SIGNALS = {signal.__name__: signal for signal in decimal.DefaultContext.traps}
_TRAPS: Any = [decimal.InvalidOperation, decimal.DivisionByZero, decimal.Overflow]
_DEFAULT = decimal.Context(28, decimal.ROUND_HALF_EVEN, -999_999, 999_999, 1, 0, [], _TRAPS)
"""Python's original default context, spelled out because a program may change
`decimal.DefaultContext`.
"""
_MOST_DIGITS = 1_000_000
"""The highest precision that a call may use. Any client may send a context, and one division takes
time in proportion to the precision.
"""
_settings = attrgetter("prec", "rounding", "Emin", "Emax", "capitals", "clamp", "traps")


def _described(context: decimal.Context) -> list[Any]:
    traps = [name for name, signal in _SIGNALS.items() if context.traps[signal]]
    exponents = context.Emin, context.Emax
    return [context.prec, context.rounding, *exponents, context.capitals, context.clamp, traps]


def own_context() -> decimal.Context | None:
    """Return a copy of the current `decimal` context; None if it has the default settings."""
    context = decimal.getcontext()
    return None if _settings(context) == _settings(_DEFAULT) else context.copy()


def suffix() -> bytes:
    """Return the present `decimal` context, encoded to follow a call; b"" for the default one."""
    context = own_context()
    return b"" if context is None else encode(_described(context))


def context_in(suffix: bytes) -> decimal.Context | None:
    """Return the `decimal` context from the bytes that follow an encoded call, or None.

    A malformed context raises TypeError.
    """
    try:
        if not suffix:
            return None
        described = decode_foreign(suffix)
        if type(described) is not list:
            return None

        precision, rounding, least, greatest, capitals, clamp, traps = described
        signals = [_SIGNALS[name] for name in traps]
        precision = min(precision, _MOST_DIGITS)
        return decimal.Context(precision, rounding, least, greatest, capitals, clamp, [], signals)
    except Exception as exc:
        raise TypeError(f"expected a decimal context after the call: {exc!r:.80}") from None


def run_in(context: decimal.Context | None, function: Callable[..., T], *args: Any) -> T:
    """Call a function in a copy of a `decimal` context; None stands for the present context."""
    with decimal.localcontext(context):
        return function(*args)
