"""Checks the gauges that a machine's `prometheus_metrics` returns, for node and kit.

A gauge has a *series* for each set of labels; a plain number is one series without labels. A gauge
is served whole or not at all, because a sum over a part of its series would look right.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from numbers import Complex, Real
from typing import NamedTuple, SupportsFloat, SupportsIndex, TypeAlias, TypeGuard

MOST_GAUGES = 1000
MOST_SERIES = 1000
"""The limit for the series of all gauges together."""
_MOST_LABELS = 32
_MOST_NAME_CHARS = 200
_MOST_VALUE_CHARS = 1000
_SHOWN_CHARS = 60

_NAME = re.compile(r"[a-zA-Z_:][a-zA-Z0-9_:]*")
_LABEL_NAME = re.compile(r"[a-zA-Z_][a-zA-Z0-9_]*")
_SURROGATE = re.compile(r"[\ud800-\udfff]")
_EXAMPLE = "[({'state': 'ready'}, 3)]"

RESERVED_PREFIXES = "dengine_sm_", "etcd_", "grpc_", "process_", "python_", "__"
"""How the names of a node's own series begin, and those that Prometheus keeps for itself."""
_NAMES_OF_PROMETHEUS = {
    "up",
    "scrape_body_size_bytes",
    "scrape_duration_seconds",
    "scrape_sample_limit",
    "scrape_samples_post_metric_relabeling",
    "scrape_samples_scraped",
    "scrape_series_added",
    "scrape_timeout_seconds",
    "ALERTS",
    "ALERTS_FOR_STATE",
}
"""The series that Prometheus itself writes for each target, and for each alert."""
_TARGET_LABELS = "job", "instance"


class Series(NamedTuple):
    """One number of a gauge."""

    labels: dict[str, str]
    number: float


SeriesByGauge: TypeAlias = dict[str, list[Series]]


class Gauges(NamedTuple):
    """The valid items of a result of `prometheus_metrics`, and the reasons against the others."""

    series: SeriesByGauge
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
    room = MOST_SERIES
    # The largest gauges come last, so that one which grows with the state displaces no small one.
    for key, value in sorted(returned.items(), key=lambda item: _count_series(item[1])):
        try:
            name = _checked_name(key)
            gauges.series[name] = _checked_gauge(name, value, room)
        except ValueError as exc:
            gauges.problems.append(str(exc))
        else:
            room -= len(gauges.series[name])
    return gauges


def detached(returned: object) -> object:
    """Copy the containers in a result of `prometheus_metrics`, which may belong to the state."""
    if not isinstance(returned, Mapping):
        return returned
    return {name: _detached_value(value) for name, value in returned.items()}


def _detached_value(value: object) -> object:
    if not _is_list(value):
        return value
    if len(value) > MOST_SERIES:
        return list(value)  # only its length will be read
    return [_detached_pair(pair) for pair in value]


def _detached_pair(pair: object) -> object:
    match pair:
        case [Mapping() as labels, number]:
            return dict(labels), number
    return pair


def _is_list(value: object) -> TypeGuard[Sequence[object]]:
    return isinstance(value, Sequence) and not isinstance(value, str | bytes | bytearray)


def _count_series(value: object) -> int:
    return len(value) if _is_list(value) else 1


def _checked_name(key: object) -> str:
    name = _checked_text(key, "name", _MOST_NAME_CHARS)
    if not _NAME.fullmatch(name):
        raise ValueError(
            f"{_shown(name)}: expected a name of ASCII letters, digits, _ and :, with no digit "
            f"first, and without labels; those belong into the value, as in {_EXAMPLE}"
        )
    if name in _NAMES_OF_PROMETHEUS or name.startswith(RESERVED_PREFIXES):
        raise ValueError(
            f"{_shown(name)}: such a name belongs to the node or to Prometheus; begin it with the "
            "name of the state machine"
        )
    return name


def _checked_gauge(name: str, value: object, room: int) -> list[Series]:
    """Return the series of a gauge, which may have `room` of them."""
    count = _count_series(value)
    if count > room:
        raise ValueError(
            f"{name!r}: expected at most {MOST_SERIES} series in all gauges, observed {count} in "
            f"this one and {MOST_SERIES - room} in others; choose labels with fewer values"
        )

    try:
        if _is_list(value):
            return _checked_pairs(value)
        if not isinstance(value, SupportsFloat | SupportsIndex):
            raise ValueError(
                f"expected a real number, observed {type(value).__name__}; a gauge with labels is "
                f"a list such as {_EXAMPLE}"
            )
        return [Series({}, _checked_number(value))]
    except ValueError as exc:
        raise ValueError(f"{name!r}: {exc}") from None


def _checked_pairs(pairs: Sequence[object]) -> list[Series]:
    series_by_labels: dict[frozenset[tuple[str, str]], Series] = {}
    for pair in pairs:
        series = _checked_pair(pair)
        # To Prometheus, a label with an empty value is the same as no label.
        labels = frozenset((name, value) for name, value in series.labels.items() if value)
        if labels in series_by_labels:
            raise ValueError(
                f"two series have the labels {series.labels!r:.200}; add their numbers up, or "
                "tell them apart by a label that is not empty"
            )
        series_by_labels[labels] = series
    return [*series_by_labels.values()]


def _checked_pair(pair: object) -> Series:
    match pair:
        case [Mapping() as labels, number]:
            if len(labels) > _MOST_LABELS:
                raise ValueError(f"expected at most {_MOST_LABELS} labels, observed {len(labels)}")
            checked = dict(_checked_label(key, value) for key, value in labels.items())
            return Series(checked, _checked_number(number))

    raise ValueError(f"expected pairs of a mapping of labels and a number, as in {_EXAMPLE}")


def _checked_label(key: object, value: object) -> tuple[str, str]:
    name = _checked_text(key, "label's name", _MOST_NAME_CHARS)
    if not _LABEL_NAME.fullmatch(name):
        raise ValueError(
            f"{_shown(name)}: expected a label's name of ASCII letters, digits and _, with no "
            "digit first"
        )
    if name in _TARGET_LABELS or name.startswith("__"):
        raise ValueError(f"the label {_shown(name)} belongs to Prometheus; give it another name")

    text = _checked_text(value, f"value of the label {_shown(name)}", _MOST_VALUE_CHARS)
    if _SURROGATE.search(text):
        raise ValueError(f"{_shown(text)}: expected a label's value that UTF-8 can encode")
    return name, text


def _checked_text(given: object, kind: str, most_chars: int) -> str:
    if not isinstance(given, str):
        raise ValueError(f"expected each {kind} as a str, observed {type(given).__name__}")

    text = str.__str__(given)  # a subclass, such as an enum, may print itself otherwise
    if len(text) > most_chars:
        raise ValueError(
            f"{_shown(text)}: expected a {kind} of at most {most_chars} characters, "
            f"observed {len(text)}"
        )
    return text


def _shown(text: str) -> str:
    return repr(text[:_SHOWN_CHARS])


def _checked_number(value: object) -> float:
    not_a_number = f"expected a real number, observed {type(value).__name__}"
    # NumPy's strings and complex numbers have `__float__`, too.
    is_text = isinstance(value, str | bytes)
    is_complex = isinstance(value, Complex) and not isinstance(value, Real)
    if is_text or is_complex or not isinstance(value, SupportsFloat | SupportsIndex):
        raise ValueError(not_a_number)

    try:
        number = float(value)
    except OverflowError:
        raise ValueError("the number is too large for a float") from None
    except Exception:
        raise ValueError(not_a_number) from None

    if not math.isfinite(number):
        raise ValueError(
            f"expected a finite number, observed {number}; omit a gauge that has no value"
        )
    return number
