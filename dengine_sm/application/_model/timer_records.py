"""The stored forms of timers and schedules.

Each record is encoded as an array, so the order of its fields is part of the format.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from dengine_sm._base.codec import decode_prefix
from dengine_sm.application._containers import layout
from dengine_sm.storage._rows import Rows

ELAPSED = 0
WALL_CLOCK = 1


class TimerCall(NamedTuple):
    """The call that a timer makes."""

    version: int
    name: str
    values: list[Any]
    """The encoded arguments."""
    signature_id: bytes

    @classmethod
    def of(cls, call: bytes) -> TimerCall:
        """Decode a call, and ignore the count of crashes that may follow it."""
        return cls(*decode_prefix(call))


class CommandSignature(NamedTuple):
    """The parameters that a command had when a call of it was stored."""

    version: int
    name: str
    parameters: Sequence[str]
    shapes: list[Any]


class Scheduled(NamedTuple):
    """A pending timer."""

    by_wall_clock: int
    """The clock of `due_ms`: `WALL_CLOCK` or `ELAPSED`. It has to be an int, because a bool would
    be stored as other bytes.
    """
    due_ms: int
    call: bytes
    """An encoded `TimerCall`."""

    @property
    def name(self) -> str:
        """The name of the command."""
        return TimerCall.of(self.call).name

    def overdue_ms(self, time_ms: int, elapsed_ms: int) -> int:
        """Return for how long the timer has been due on its clock; negative if it is not due."""
        return (time_ms if self.by_wall_clock else elapsed_ms) - self.due_ms


class StoredSchedule(NamedTuple):
    """The schedule of a periodic command, with the number of its timer."""

    number: int
    when: int | str
    """An interval in milliseconds, or a cron expression."""
    zone: str
    missed: str


def schedules_in(rows: Rows) -> dict[str, StoredSchedule]:
    """Return the row `SCHEDULES`, which has the schedules by the names of their commands."""
    stored = layout.read(rows, layout.SCHEDULES, {})
    return {name: StoredSchedule(*row[:4]) for name, row in stored.items()}
