"""Starts a node from the work that its process has done while another process served."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import aclosing, suppress
from typing import Protocol

from dengine_sm.contract import Entry, LogId, StateMachine
from dengine_sm.log.contract import CommitLog, Committed, PurgedError

_READ_S = 30.0
"""A shared log that has lost entries would be followed for ever."""


class HeadStart(Protocol):
    """A copy of a `Machine`'s state from the node's own directory, and the check of a deploy."""

    @property
    def rows_reach(self) -> LogId | None:
        """The last entry in the copy, if `fill` can hand that over."""

    @property
    def check_reaches(self) -> int | None:
        """The index up to which the check knows the changed rows; None if there is no check."""

    @property
    def is_confirmed(self) -> bool:
        """False until `note` has met the entry that the check was made at."""

    def fill(self, machine: StateMachine) -> bool:
        """Move the copy into an empty machine, if that keeps its rows in memory too."""

    def note(self, entries: Sequence[Entry]) -> None:
        """Tell the check of entries that a stored state has, and the copy did not have."""

    def hand_check_to(self, machine: StateMachine) -> None:
        """Let a machine go on with the check, before it applies an entry."""


def has_usable_rows(head_start: HeadStart, log: CommitLog) -> bool:
    """Tell whether the log continues after the copy."""
    last = head_start.rows_reach
    if last is None or last.index + 1 < log.first_index:
        return False
    return log.is_shared or last <= log.last_log_id


async def continue_check(head_start: HeadStart, machine: StateMachine, log: CommitLog) -> None:
    """Hand the check to a machine, with the entries in between; without them, it begins again."""
    known, last = head_start.check_reaches, machine.last_applied().index
    if known is None:
        return
    last = last if head_start.is_confirmed else max(last, known + 1)
    if known < last and (log.is_shared or last <= log.last_log_id.index):
        with suppress(PurgedError, TimeoutError):
            async with asyncio.timeout(_READ_S), aclosing(log.follow(known + 1)) as items:
                async for item in items:
                    if isinstance(item, Committed):
                        head_start.note(item.entries[: last + 1 - item.entries.first_index])
                        if item.entries.last_id.index >= last:
                            break
    if head_start.is_confirmed:
        head_start.hand_check_to(machine)
