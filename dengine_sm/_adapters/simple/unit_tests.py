"""Lets time pass for a `SimpleStateMachine` that no node runs."""

from __future__ import annotations

import attrs

from dengine_sm._adapters.simple import SimpleStateMachine, deadlines, sqlite
from dengine_sm._adapters.simple.definition import violation
from dengine_sm._adapters.simple.subclass import runner_of, supplied_to
from dengine_sm._base.system.clock import ManualClock
from dengine_sm.contract import Entry

_START = Entry(index=0, term=1, time_ms=ManualClock().wall_ms(), elapsed_ms=0, data=b"")


def pass_time(machine: SimpleStateMachine, ms: int) -> None:
    """Move a machine's clock in a unit test, and call `on_deadline` at each deadline on the way.

        lease = Lease()
        pass_time(lease, 0)
        lease.apply(b"take")
        pass_time(lease, 200)

    Afterwards, `machine.entry` is a new entry that is `ms` later, for the next calls of `apply`.
    The clock begins at the `entry` that the test has assigned, or else at an `elapsed_ms` of 0.
    As on a node, `sqlite3` connections are committed after `on_deadline`.

    Args:
        machine: an object that no node runs, such as `Lease()` or the result of `without_node`.
        ms: the milliseconds that pass. With 0, only what is due already is handled.

    Raises:
        PluginError: the class has only one of the two methods, `next_deadline` returns NaN, a wrong
            type or a wall-clock time, or `on_deadline` leaves the deadline due.
    """
    if type(ms) is not int:
        raise TypeError(f"ms: expected an int of milliseconds, observed {ms!r:.80}")
    if ms < 0:
        raise ValueError(f"ms: expected 0 or more, because time never goes back, observed {ms}")
    _require_unit_test(machine)

    supplied = supplied_to(machine)
    end_ms = (supplied.get("entry") or _START).elapsed_ms + ms
    if deadlines.is_woken(type(machine)):
        _wake_until(machine, end_ms)
    _move_to(machine, end_ms)


def _require_unit_test(machine: object) -> None:
    cls = type(machine)
    if not isinstance(machine, SimpleStateMachine) or runner_of(machine):
        raise TypeError(
            "expected a SimpleStateMachine that no node runs, such as Lease() or "
            f"without_node(Lease, directory), observed {machine!r:.80}"
        )
    if findings := deadlines.deadline_findings(cls):
        raise violation(cls, *findings)


def _wake_until(machine: object, end_ms: int) -> None:
    """Call `on_deadline` as an idle node would, at each deadline up to `end_ms`."""
    due_ms = _checked_deadline(machine)
    while due_ms is not None and due_ms <= end_ms:
        entry = _move_to(machine, due_ms)
        deadlines.wake(machine)
        sqlite.commit_all(machine)

        due_ms = _checked_deadline(machine)
        if due_ms is None or due_ms > entry.elapsed_ms:
            continue
        if not deadlines.has_other_rules(machine, entry):
            raise violation(type(machine), deadlines.STAYS_DUE)
        if entry.elapsed_ms == end_ms:
            return
        due_ms = end_ms  # the deadline is still due at the last entry


def _checked_deadline(machine: object) -> int | None:
    """Call `next_deadline` without `self.entry`, as a node does."""
    supplied = supplied_to(machine)
    entry = supplied.pop("entry", None)
    try:
        due_ms = deadlines.deadline_of(machine)
    finally:
        supplied["entry"] = entry

    if due_ms is not None and deadlines.is_wall_clock(due_ms, entry or _START):
        raise violation(type(machine), deadlines.IS_WALL_CLOCK)
    return due_ms


def _move_to(machine: object, elapsed_ms: int) -> Entry:
    """Give a machine its next entry, at `elapsed_ms` unless that has passed; return the entry."""
    supplied = supplied_to(machine)
    last: Entry = supplied.get("entry") or _START
    passed_ms = max(0, elapsed_ms - last.elapsed_ms)
    entry = attrs.evolve(
        last,
        index=last.index + 1,
        time_ms=last.time_ms + passed_ms,
        elapsed_ms=last.elapsed_ms + passed_ms,
        data=b"",
    )
    supplied["entry"] = entry
    return entry
