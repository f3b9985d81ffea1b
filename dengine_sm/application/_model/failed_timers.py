"""Remembers the timers whose command has crashed, for operators.

The row `FAILED_TIMERS` has `{timer: [command, crashes, error, time in ms, is periodic]}`; releases
up to 0.3.0 ignore it. The one-off timers of a command share one record, under the number of the
first, so the row stays small. A record has neither arguments nor the text of the exception, since
those may hold data that a purge has to erase.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from dengine_sm._base.codec import encode
from dengine_sm.application._containers import layout
from dengine_sm.application._containers.layout import FAILED_TIMERS
from dengine_sm.application._model.tasks import EXAMPLES
from dengine_sm.application._model.timers import Timers
from dengine_sm.application.failures import CommandFailed
from dengine_sm.storage._overlay import Overlay


class Failure(NamedTuple):
    """The crashes of a periodic command since its last success, or of a command's timers."""

    name: str
    failures: int
    error: str
    time_ms: int
    is_periodic: bool


def failures_in(rows: Overlay) -> dict[int, Failure]:
    """Return the records by their timers; that of a periodic command ends with its schedule."""
    found = {n: Failure(*one[:5]) for n, one in layout.read(rows, FAILED_TIMERS, {}).items()}
    periodic = Timers(rows).periodic() if found else ()
    return {n: one for n, one in found.items() if n in periodic or not one.is_periodic}


def record(rows: Overlay, number: int, name: str, error: CommandFailed, time_ms: int) -> None:
    """Count a crash."""
    failures, is_periodic = failures_in(rows), number in Timers(rows).periodic()
    if not is_periodic:
        shared = (n for n, one in failures.items() if one.name == name and not one.is_periodic)
        number = next(shared, number)
    count = failures[number].failures if number in failures else 0
    text = f"{error.error.partition(':')[0]}: at {error.file}:{error.line}"
    _store(rows, failures | {number: Failure(name, count + 1, text, time_ms, is_periodic)})


def dismiss(rows: Overlay, number: int) -> None:
    """Delete the record of a timer, if it has one."""
    if (failures := failures_in(rows)).pop(number, None):
        _store(rows, failures)


def _store(rows: Overlay, failures: dict[int, Failure]) -> None:
    stored = {number: [*one] for number, one in failures.items()}
    rows.update({FAILED_TIMERS: encode(stored) if stored else None})


def describe(rows: Overlay) -> dict[str, Any]:
    """Return counts by state and some failures, for the status; nothing if there is no timer."""
    timers = Timers(rows)
    failed = {n: one for n, one in failures_in(rows).items() if n not in timers.parked}
    pending = len(timers) - len(timers.parked) - sum(number in timers for number in failed)
    states = {"pending": pending, "failed": len(failed), "parked": len(timers.parked)}
    # Every user may read the status, so it has only the class of the error.
    examples = [
        {"id": str(number), "name": one.name, "state": "failed", "failures": one.failures}
        | {"error": one.error.partition(":")[0]}
        for number, one in [*failed.items()][:EXAMPLES]
    ]
    return {"states": states, "examples": examples} if any(states.values()) else {}
