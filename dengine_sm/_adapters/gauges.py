"""Checks the names and numbers that a machine's `prometheus_metrics` returns, for node and kit."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from numbers import Complex, Real
from typing import NamedTuple, SupportsFloat, SupportsIndex

MOST_GAUGES = 1000
_MOST_NAME_CHARS = 200
_SHOWN_CHARS = 60

_NAME = re.compile(r"[a-zA-Z_:][a-zA-Z0-9_:]*")
RESERVED_PREFIXES = "dengine_sm_", "etcd_", "grpc_", "process_", "python_", "__"
"""How the names of a node's own series begin, and those that Prometheus keeps for itself."""


class Gauges(NamedTuple):
    """The valid items of a result of `prometheus_metrics`, and the reasons against the others."""

    numbers: dict[str, float]
    problems: list[str]


def gauges_in(returned: object) -> Gauges:
    """Check a result of `prometheus_metrics`. This runs the code of the author's mapping."""
    if not isinstance(returned, Mapping):
        observed = type(returned).__name__
        return Gauges({}, [f"expected a mapping of names to numbers, observed {observed}"])

    # A part of too many gauges is not served either, because a sum over it would look right.
    if len(returned) > MOST_GAUGES:
        return Gauges({}, [f"expected at most {MOST_GAUGES} gauges, observed {len(returned)}"])

    gauges = Gauges({}, [])
    for key, value in [*returned.items()]:
        try:
            name = _checked_name(key)
            gauges.numbers[name] = _checked_number(name, value)
        except ValueError as exc:
            gauges.problems.append(str(exc))
    return gauges


def _checked_name(key: object) -> str:
    if not isinstance(key, str):
        raise ValueError(f"expected each name as a str, observed {type(key).__name__}")

    name = str.__str__(key)  # a subclass, such as an enum, may print itself otherwise
    shown = repr(name[:_SHOWN_CHARS])
    if len(name) > _MOST_NAME_CHARS:
        raise ValueError(
            f"{shown}: expected a name of at most {_MOST_NAME_CHARS} characters, "
            f"observed {len(name)}"
        )
    if not _NAME.fullmatch(name):
        raise ValueError(
            f"{shown}: expected a name of ASCII letters, digits, _ and :, with no digit first, "
            "and without labels"
        )
    if name == "up" or name.startswith(RESERVED_PREFIXES):
        raise ValueError(
            f"{shown}: such a name belongs to the node or to Prometheus; begin it with the name "
            "of the state machine"
        )
    return name


def _checked_number(name: str, value: object) -> float:
    not_a_number = f"{name!r}: expected a real number, observed {type(value).__name__}"
    # NumPy's strings and complex numbers have `__float__`, too.
    is_text = isinstance(value, str | bytes)
    is_complex = isinstance(value, Complex) and not isinstance(value, Real)
    if is_text or is_complex or not isinstance(value, SupportsFloat | SupportsIndex):
        raise ValueError(not_a_number)

    try:
        number = float(value)
    except OverflowError:
        raise ValueError(f"{name!r}: the number is too large for a float") from None
    except Exception:
        raise ValueError(not_a_number) from None

    if not math.isfinite(number):
        raise ValueError(
            f"{name!r}: expected a finite number, observed {number}; omit a gauge that has no value"
        )
    return number
