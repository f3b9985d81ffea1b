"""Wakes a `SimpleStateMachine` that has `next_deadline` and `on_deadline`.

The deadline follows from the state, and `on_deadline` runs at each entry at which it is due. So
every replica calls it at the same entries, whichever node has appended them, and for whatever
reason. Only the wish for a further entry, `Alarm.wake_ms`, is a node's own.
"""

from __future__ import annotations

import inspect
from operator import index
from typing import Protocol, SupportsIndex

from dengine_sm._adapters.simple.definition import violation
from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm._base.signatures import signature_of
from dengine_sm.contract import Entry

_RETRY_MS = 1000
_YEAR_MS = 365 * 86_400_000

STAYS_DUE = (
    "on_deadline: has left next_deadline() due. Let it handle everything whose deadline is at or "
    "before self.entry.elapsed_ms"
)
IS_WALL_CLOCK = (
    "next_deadline: returned what looks like a wall-clock time, which would be due in decades. "
    "Compute deadlines from self.entry.elapsed_ms, not from time_ms or the system's clock"
)
_NO_CLOCK = (
    "on_deadline: only a subclass of SimpleStateMachine is woken, because a deadline needs the "
    "clock of self.entry. Inherit from it, or rename this method if it is only for your own code"
)
_METHODS = ("next_deadline", "on_deadline")


class HasDeadlines(Protocol):
    """The two methods of an author's object that is woken."""

    def next_deadline(self) -> object:
        """Return the `elapsed_ms` of the next deadline, or None."""

    def on_deadline(self) -> object:
        """Handle everything that is due."""


def is_woken(cls: type) -> bool:
    """Tell whether a class has both `next_deadline` and `on_deadline`."""
    return has_next_deadline(cls) and has_on_deadline(cls)


def has_on_deadline(cls: type) -> bool:
    """Tell whether a class has a method `on_deadline`."""
    return callable(getattr(cls, "on_deadline", None))


def has_next_deadline(cls: type) -> bool:
    """Tell whether a class has a `next_deadline`, even one that is no method by mistake."""
    return getattr(cls, "next_deadline", None) is not None


def deadline_findings(cls: type) -> list[str]:
    """Return a message for each mistake in a class's `next_deadline` and `on_deadline`."""
    if not is_woken(cls):  # either method alone may be the author's own
        return []

    return [
        f"{name}: {misfit}, expected def {name}(self). A node calls next_deadline and on_deadline "
        "if a class has both; rename them if they are only for your own code"
        for name in _METHODS
        if (misfit := _misfit(cls, name))
    ]


def plain_deadline_findings(cls: type) -> list[str]:
    """Return a message if a plain class seems to expect that a node wakes it."""
    return [] if any(_misfit(cls, name) for name in _METHODS) else [_NO_CLOCK]


def _misfit(cls: type, name: str) -> str:
    """Say why a node could not call a method without arguments; empty if it could."""
    method = getattr(cls, name, None)
    if not callable(method) or isinstance(method, type):
        return "is no method"
    if inspect.iscoroutinefunction(method) or inspect.isasyncgenfunction(method):
        return "is async"
    if inspect.isgeneratorfunction(method):
        return "is a generator"

    if inspect.isfunction(inspect.getattr_static(cls, name, None)):
        try:
            signature_of(method).bind(cls)
        except TypeError:
            return f"takes {signature_of(method)}"
    return ""


def deadline_of(machine: HasDeadlines) -> int | None:
    """Call the author's `next_deadline`, and check the type of its result."""
    due_ms = machine.next_deadline()
    if due_ms is None or type(due_ms) is int:
        return due_ms
    if isinstance(due_ms, SupportsIndex) and not isinstance(due_ms, bool):
        return index(due_ms)

    raise violation(
        type(machine),
        f"next_deadline: returned {type(due_ms).__name__}, expected None, or an int of "
        "milliseconds on the clock of self.entry.elapsed_ms",
    )


def is_wall_clock(due_ms: int, entry: Entry) -> bool:
    """Tell whether a deadline is near an entry's wall-clock time, and far from its elapsed time."""
    return abs(due_ms - entry.time_ms) < _YEAR_MS < due_ms - entry.elapsed_ms


def has_other_rules(machine: object, entry: Entry) -> bool:
    """Tell whether an entry was written under another version than the machine's own.

    That version may lack a deadline, which `on_deadline` then has to leave due until the switch.
    """
    return entry.format not in ("", getattr(machine, "snapshot_format", ""))


class Alarm:
    """Knows the deadline of one machine's state, and when its node should append an entry."""

    def __init__(self) -> None:
        self.due_ms: int | None = None
        """What `next_deadline` has returned for the present state."""
        self.wake_ms: int | None = None
        """When the node should append an entry, as of the latest chunk. Any thread may read it."""
        self.was_left_due = False
        """Whether `on_deadline` has left the deadline due at the latest entry."""
        self.is_waking = False
        """Whether `on_deadline`, or the `next_deadline` after it, is running or has raised."""

    def reset(self, machine: HasDeadlines) -> None:
        """Begin with a state that was just created or loaded."""
        self.due_ms = deadline_of(machine)
        self.wake_ms = self.due_ms
        self.was_left_due = False
        self.is_waking = False

    def is_due(self, elapsed_ms: int) -> bool:
        """Tell whether an entry with this time would call `on_deadline`."""
        return self.due_ms is not None and self.due_ms <= elapsed_ms

    def after_chunk(self, machine: HasDeadlines, last: Entry) -> None:
        """Set `wake_ms`, and warn of a deadline that does not work as its author means it to."""
        name = type(machine).__name__
        if self.due_ms is not None and is_wall_clock(self.due_ms, last):
            # This stops no node, because a client may have asked for such a long delay.
            warn_once("dengine_sm.node", "%s.%s", name, IS_WALL_CLOCK)

        if not (self.was_left_due and self.is_due(last.elapsed_ms)):
            self.wake_ms = self.due_ms
        elif has_other_rules(machine, last):
            self.wake_ms = None  # the version entry of the switch wakes the machine
        else:
            # The node would otherwise append entries without a pause, until its disk is full.
            self.wake_ms = last.elapsed_ms + _RETRY_MS
            text = "%s.%s. The node appends an entry once a second meanwhile"
            warn_once("dengine_sm.node", text, name, STAYS_DUE)
