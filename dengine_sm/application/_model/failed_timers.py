"""Records the crashes of timers, for operators.

A crashed one-off timer moves to the rows of `crashed_timers.py`. A periodic timer stays scheduled,
and gets a record in the row `FAILED_TIMERS`:

    {timer number: [command name, number of crashes, error, time in ms, is periodic]}

A row that 0.4.0 wrote may also have one record for each command whose one-off timers have crashed.
Those timers were deleted.

A stored error omits the exception's text, since that may hold data that a purge has to erase.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain, islice
from typing import Any, NamedTuple

from dengine_sm._base.codec import encode
from dengine_sm.application._containers import layout
from dengine_sm.application._containers.layout import FAILED_TIMERS
from dengine_sm.application._model.crashed_timers import Crashed
from dengine_sm.application._model.task_tables import EXAMPLES
from dengine_sm.application._model.timer_records import TimerCall
from dengine_sm.application._model.timers import Timers
from dengine_sm.application.failures import CommandFailed
from dengine_sm.storage._overlay import Overlay


class Failure(NamedTuple):
    """The record of a periodic command's crashes since its last success.

    Release 0.4.0 also wrote such records for one-off timers, which it deleted when they crashed.
    `is_periodic` is then False.
    """

    name: str
    failures: int
    error: str
    time_ms: int
    is_periodic: bool


def failures_in(rows: Overlay) -> dict[int, Failure]:
    """Return the records of crashes by timer number, without those of removed schedules."""
    failures = {
        number: Failure(*row[:5]) for number, row in layout.read(rows, FAILED_TIMERS, {}).items()
    }
    periodic = Timers(rows).periodic() if failures else ()
    return {
        number: failure
        for number, failure in failures.items()
        if number in periodic or not failure.is_periodic
    }


def record(rows: Overlay, number: int, call: bytes, error: CommandFailed, time_ms: int) -> None:
    """Record that a timer's command has crashed; a one-off timer's call is kept for a retry."""
    timers = Timers(rows)
    decoded = TimerCall.of(call)
    text = f"{error.error.partition(':')[0]}: at {error.file}:{error.line}"
    if number in timers.periodic():
        failures = failures_in(rows)
        count = failures[number].failures if number in failures else 0
        _store(rows, failures | {number: Failure(decoded.name, count + 1, text, time_ms, True)})
    else:
        timers.crashed.add(number, call, timers.signatures[decoded.signature_id], text, time_ms)


def dismiss(rows: Overlay, number: int) -> None:
    """Delete a timer's record of crashes from the row `FAILED_TIMERS`, if it has one."""
    if (failures := failures_in(rows)).pop(number, None):
        _store(rows, failures)


def _store(rows: Overlay, failures: dict[int, Failure]) -> None:
    stored = {number: [*failure] for number, failure in failures.items()}
    rows.update({FAILED_TIMERS: encode(stored) if stored else None})


def describe(rows: Overlay) -> dict[str, Any]:
    """Return the timers' counts by state, and a few failed timers, for the node's status.

    The result is empty if there is no timer.
    """
    timers = Timers(rows)
    failed = {
        number: failure
        for number, failure in failures_in(rows).items()
        if number not in timers.parked
    }
    pending = len(timers) - len(timers.parked) - sum(number in timers for number in failed)
    crashed = timers.crashed.by_number
    states = {"pending": pending, "failed": len(failed) + len(crashed)}
    states["parked"] = len(timers.parked)

    all_failures: Iterable[tuple[int, Failure | Crashed]] = chain(failed.items(), crashed.items())
    # Every user may read the status, so the examples show only the class of each error.
    examples = [
        {"id": str(number), "name": failure.name, "state": "failed", "failures": failure.failures}
        | {"error": failure.error.partition(":")[0]}
        for number, failure in islice(all_failures, EXAMPLES)
    ]
    return {"states": states, "examples": examples} if any(states.values()) else {}
