"""Links the election to the part of a `Machine`'s node that deploys."""

from __future__ import annotations

from dengine_sm._connect.election.decisions import Failed, Happened
from dengine_sm._connect.election.worker import WorkerState


class LiveProcesses:
    """The link between this process's node and the election of the primary worker.

    Through it, the node learns what the other live processes declare, and reports whether its code
    is outdated. It implements `Processes` for each node that one connection runs.
    """

    def __init__(self, worker: WorkerState) -> None:
        self._worker = worker
        self.modules = worker.own.code.modules
        self.kept_schedules = worker.membership.kept_schedules
        self.declarations = worker.membership.declarations
        self.is_closing = False
        self.follows_same_code = False
        """Whether the last primary worker was this process, or a process with the same code."""

    def note_outdated(self) -> None:
        """Tell the election that the stored schema has something that this code does not know."""
        self._worker.report(Happened.STARTED_OUTDATED)

    def note_up_to_date(self) -> None:
        """Tell the election that this code knows the whole stored schema."""
        self._worker.report(Happened.UP_TO_DATE)

    def give_up(self, error: Exception) -> None:
        """Stop this process's node with an error, as if its start had failed."""
        self._worker.report(Failed(error))
        self._worker.leave.set()
