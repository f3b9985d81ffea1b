"""What a process works out for its node while another process still serves the commands."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from operator import attrgetter
from typing import Any

from dengine_sm.application._deploy.dry_run import Rehearsal, Report
from dengine_sm.application._model import schema_agreement
from dengine_sm.application._model.binding import Limits
from dengine_sm.application._model.definition import MachineClass
from dengine_sm.application._model.migration import Declarations, Outline, Target
from dengine_sm.application._runtime.effects import Progress
from dengine_sm.application._runtime.queries import ReadableState
from dengine_sm.application._runtime.state import ApplicationState
from dengine_sm.contract import Entry, LogId
from dengine_sm.storage._memory import MemoryEngine
from dengine_sm.storage._rows import STATE

_stamp_of = attrgetter("term", "index", "time_ms", "elapsed_ms")


class HeadStart:
    """The check of a deploy on a copy of the state, and that copy if it is in memory.

    Args:
        newest: the newest class of this program.
        limits: those of the node.
    """

    def __init__(self, newest: MachineClass, limits: Limits) -> None:
        self._newest, self._rehearsal = newest, Rehearsal(newest, limits)
        self._copy: ReadableState | None = None
        self._unconfirmed: Progress | None = None
        """The position of a check, while the node's log may be another one than its copy had."""

    @classmethod
    def of_queries(cls, copy: ReadableState) -> HeadStart | None:
        """Return the check that queries have made on a copy; it may be from long ago."""
        rehearsal = copy.rehearsal
        # Queries know no limits, which only a conversion can exceed.
        if rehearsal is None or rehearsal.checked is None or rehearsal.has_converted:
            return None
        head_start = cls(copy.newest, copy.limits)
        head_start._rehearsal, head_start._unconfirmed = rehearsal, rehearsal.checked
        return head_start

    def check(self, copy: ReadableState, declared: Declarations, report: Report) -> None:
        """Check the deploy on the present rows; a later call checks only those that have changed.

        Raises:
            SchemaError, ConversionFailed: the node would not start.
        """
        with closing(copy.view()) as rows, copy.errors("read"):
            if not copy.progress_in(rows.get(STATE)).base:
                return  # the log has no effects yet
            of_peers = schema_agreement.indexes_of(schema_agreement.offers(rows).values())
            target = Target(self._newest.version, declared | of_peers)
            outline = Outline(copy.bind(rows), target)
        if copy.rehearsal is not None and not outline.versions:  # see `of_queries`
            self._rehearsal = copy.rehearsal
        if outline.checks_rows:
            copy.keep_rehearsal(self._rehearsal)
            with self._rehearsal.lock, closing(copy.view()) as rows, copy.errors("read"):
                self._rehearsal.changes(rows, target, report)
        self._copy = copy

    @property
    def rows_reach(self) -> LogId | None:
        """The last entry in the copy, if `fill` can hand that over."""
        return self._copy.progress.last_applied if type(self._copy) is ApplicationState else None

    @property
    def check_reaches(self) -> int | None:
        """The index up to which the check knows the changed rows; None if there is no check."""
        return self._unconfirmed.index - 1 if self._unconfirmed else self._rehearsal.known_index

    @property
    def is_confirmed(self) -> bool:
        """False until `note` has met the entry that the check was made at."""
        return self._unconfirmed is None

    def fill(self, machine: Any) -> bool:
        """Move the copy into an empty machine, if that keeps its rows in memory too."""
        copy, state = self._copy, machine.state
        if not (isinstance(copy, ApplicationState) and isinstance(state.store, MemoryEngine)):
            return False
        self._copy = None
        state.store.take_rows(copy.store)
        state.open()
        return True

    def note(self, entries: Sequence[Entry]) -> None:
        """Tell the check of entries that a stored state has, and the copy did not have."""
        self._rehearsal.note_entries(entries)
        if (at := self._unconfirmed) and _stamp_of(at) in map(_stamp_of, entries):
            self._unconfirmed = None

    def hand_check_to(self, machine: Any) -> None:
        """Let a machine go on with the check, before it applies an entry."""
        machine.state.rehearsal, self._copy = self._rehearsal, None
