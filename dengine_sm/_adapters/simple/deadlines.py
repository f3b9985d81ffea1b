"""Wakes a `SimpleStateMachine` that has `next_deadline` and `on_deadline`.

The deadline follows from the state, and `on_deadline` runs at each entry at which it is due. So
every replica calls it at the same entries, whichever node has appended them, and for whatever
reason. Only the wish for a further entry, `Alarm.wake_ms`, is a node's own.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import singledispatchmethod

from dengine_sm._adapters.deadline_values import whole_deadline
from dengine_sm._adapters.rejected import Rejected
from dengine_sm._adapters.simple.definition import DEADLINE_METHODS, violation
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
_NEW_VERSION = (
    "If the class has stored data, do that in a new version, with the present snapshot_format in "
    "readable_formats and same_commands_as, and let on_deadline return at once while "
    "self.entry.format is the old one"
)


def is_woken(cls: type) -> bool:
    """Tell whether `next_deadline` and `on_deadline` are both methods without arguments."""
    return len(_without_arguments(cls)) == len(DEADLINE_METHODS)


def deadline_findings(cls: type) -> list[str]:
    """Return a message for each mistake in a class's `next_deadline` and `on_deadline`.

    No message may advise to rename data, because a saved state would then lose it.
    """
    methods = [name for name in DEADLINE_METHODS if _is_method(cls, name)]
    if len(methods) == 1 and _without_arguments(cls):
        return [_lone_finding(methods[0])]

    # Without a `next_deadline`, an `on_deadline` that needs arguments is the author's own.
    if "on_deadline" not in methods or getattr(cls, "next_deadline", None) is None:
        return []

    own = "both methods" if len(methods) > 1 else "the method on_deadline"
    return [
        f"{name}: {misfit}, expected def {name}(self). If the class is not to be woken, rename "
        f"{own}. Otherwise correct this. {_NEW_VERSION}"
        for name in DEADLINE_METHODS
        if (misfit := _misfit(cls, name))
    ]


def _lone_finding(name: str) -> str:
    (other,) = {*DEADLINE_METHODS} - {name}
    return (
        f"{name}: the class has no method {other}, so a node would never wake it. If it is not to "
        f"be woken, rename the method {name}. Otherwise add def {other}(self). {_NEW_VERSION}"
    )


def plain_deadline_findings(cls: type) -> list[str]:
    """Return a message for each method by which a plain class seems to expect that it is woken."""
    return [
        f"{name}: only a subclass of SimpleStateMachine is woken, because a deadline needs the "
        f"clock of self.entry. If this class is not to be woken, rename the method {name}. "
        f"Otherwise inherit from that class, and define both methods. {_NEW_VERSION}"
        for name in _without_arguments(cls)
    ]


def _is_method(cls: type, name: str) -> bool:
    """Tell whether a class has a method of this name, however it is decorated."""
    member = getattr(cls, name, None)
    return callable(member) and not isinstance(member, type)


def _without_arguments(cls: type) -> list[str]:
    """Return those of the two names that are methods of a class, and need no argument."""
    return [
        name
        for name in DEADLINE_METHODS
        if _is_method(cls, name) and not _needs_arguments(_method_of_class(cls, name))
    ]


def _needs_arguments(method: Callable[..., object]) -> bool:
    try:
        signature_of(method).bind()
    except TypeError:
        return True
    except ValueError:  # a built-in has no signature, or a method lacks `self`
        return inspect.ismethod(method)
    return False


def _misfit(cls: type, name: str) -> str:
    """Say why a node could not use one of the two methods; empty if it could."""
    if not _is_method(cls, name):
        return "is no method"

    method = getattr(cls, name)
    if inspect.iscoroutinefunction(method) or inspect.isasyncgenfunction(method):
        return "is async"
    if inspect.isgeneratorfunction(method):
        return "is a generator"
    if name not in _without_arguments(cls):
        return f"takes {signature_of(method)}"
    return ""


def _method_of_class(cls: type, name: str, machine: object = None) -> Callable[..., object]:
    """Return a class's method as bound to `machine`, or else to a placeholder for its signature."""
    member = inspect.getattr_static(cls, name)
    if machine is None:
        machine = _Placeholder()
        member = member.func if isinstance(member, singledispatchmethod) else member

    bind = getattr(type(member), "__get__", None)
    method: Callable[..., object] = member if bind is None else bind(member, machine, cls)
    return method


class _Placeholder:
    """Stands for a machine while there is only its class."""


def _call(machine: object, name: str) -> object:
    """Call one of the two methods, even if the object has data of the same name.

    An earlier version may have saved such data, which its author could not rename without a loss.
    """
    method = getattr(machine, name)
    if not callable(method):
        method = _method_of_class(type(machine), name, machine)
    return method()


def deadline_of(machine: object) -> int | None:
    """Call the author's `next_deadline`; return the first `elapsed_ms` at which that is due."""
    return whole_deadline(_call(machine, "next_deadline"), machine)


def wake(machine: object) -> None:
    """Call the author's `on_deadline`."""
    try:
        _call(machine, "on_deadline")
    except Rejected as exc:
        finding = "on_deadline: raised Rejected, but it has no command to reject"
        raise violation(type(machine), finding) from exc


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

    def reset(self, machine: object) -> None:
        """Begin with a state that was just created or loaded."""
        self.due_ms = deadline_of(machine)
        self.wake_ms = self.due_ms
        self.was_left_due = False
        self.is_waking = False

    def is_due(self, elapsed_ms: int) -> bool:
        """Tell whether an entry with this time would call `on_deadline`."""
        return self.due_ms is not None and self.due_ms <= elapsed_ms

    def after_chunk(self, machine: object, last: Entry) -> None:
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
