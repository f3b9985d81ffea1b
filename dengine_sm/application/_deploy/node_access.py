"""The parts of a node that the code for deploys reads and changes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Protocol, runtime_checkable

from dengine_sm._base.signatures import offered
from dengine_sm.application._model.schema_change import Declarations
from dengine_sm.application._runtime.state import ApplicationState, Maintenance
from dengine_sm.contract import EvaluationContext


class Processes(Protocol):
    """The processes that share a node through `connect`, as far as a deploy depends on them."""

    modules: dict[str, str]
    """The digests of the modules that the primary worker had loaded when it connected."""
    is_closing: bool
    follows_same_code: bool
    """Whether the last primary worker was this process, or a process with the same code."""

    def note_outdated(self) -> None:
        """Report that the stored schema has something that this code does not know.

        The election of the primary worker may then make this process step down.
        """
        ...

    def note_up_to_date(self) -> None:
        """Report that this code knows the whole stored schema."""
        ...

    def declarations(self) -> Declarations:
        """Return the indexes that the live processes declare."""
        ...

    def kept_schedules(self, stored: dict[str, str]) -> set[str]:
        """Return the commands whose stored schedules must stay for other live processes."""
        ...

    def give_up(self, error: Exception) -> None:
        """Stop being the primary worker, because this code cannot be deployed."""
        ...


@runtime_checkable
class SupportsProcesses(Protocol):
    """An `EvaluationContext` whose node several processes may share."""

    processes: Processes | None


class SupportsProgress(Protocol):
    """An `EvaluationContext` that can show how far a deploy has checked the rows.

    The progress appears in the status of the node's data directory.
    """

    show_check: Callable[[dict[str, Any] | None], None]


class NodeAccess:
    """Reads and changes the state of the node that deploys.

    Args:
        context: gives access to the node and its machine.
        commit: runs a maintenance function on the state, and commits the rows that it changes.
    """

    def __init__(
        self, context: EvaluationContext, commit: Callable[[Maintenance], Awaitable[object]]
    ) -> None:
        self.context = context
        self.commit = commit
        self.name = context.node
        """The name of the node in its cluster; empty for a lone node."""
        self.processes = context.processes if isinstance(context, SupportsProcesses) else None
        self.notes = offered(context, SupportsProgress)

    def state(self) -> ApplicationState:
        """Return the state that the node uses now; a rebuild replaces that object."""
        state: ApplicationState = self.context.machine().state
        return state

    def local_indexes(self) -> Declarations:
        """Return the indexes that the processes which share the node declare."""
        return self.processes.declarations() if self.processes else frozenset()
