"""What a node is for: the service, a temporary node of a tool, or work on a copy."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol

import attrs

from dengine_sm._loader.source import MachineSource
from dengine_sm.config import HistorySection
from dengine_sm.contract import StateMachine
from dengine_sm.entries import EntryBlock
from dengine_sm.log.contract import CommitLog


class HeadStart(Protocol):
    """Work that a worker has done for its future node while another was the primary worker.

    The work is a copy of the state from the node's own directory, and the check of a deploy on that
    copy.
    """

    def has_rows_for(self, log: CommitLog) -> bool:
        """Tell whether there is a copy of the state, and `log` has the entries after that copy."""

    def fill(self, machine: StateMachine) -> bool:
        """Move the copy of the state into an empty in-memory machine; tell whether that worked."""

    async def continue_check(self, machine: StateMachine, log: CommitLog) -> None:
        """Hand the deploy's check over to the node's machine, before any entry is applied."""


@attrs.frozen(kw_only=True)
class Role:
    """The settings with which `connect` and the tools adapt a node to their purpose.

    `NodeBuilder.build` uses the defaults.
    """

    is_copy: bool = False
    """Whether the node runs on a copy of a directory, where a `Machine` neither deploys nor runs
    timers.
    """
    is_temporary: bool = False
    """Whether this is the temporary node of a tool or a client, which commits only on request.

    Such a node offers and deploys no schema or settings, runs no timer, task or maintenance, and
    deletes history only for a purge.
    """
    is_trial: bool = False
    """Whether the node only tries a start on a copy, before `auto_restore` takes a backup over."""
    is_service: bool = False
    """Whether the node's program is declared as the service, as by `serve()`, and so is no script.
    """
    processes: object = None
    """The processes that share the node through `connect`, for the machine's evaluator."""
    history: Callable[[], HistorySection] | None = None
    """Returns how much history the node retains, in place of the configured `[history]`."""
    history_version: Callable[[], object] = lambda: None
    """Returns a value that changes whenever the result of `history` does, and is cheaper to get."""
    new_history: Callable[[], HistorySection | None] = lambda: None
    """Returns the retention that is being deployed, if any. The node needs it to free a full store,
    which cannot record that retention.
    """
    keep_history: Callable[[HistorySection], None] = lambda history: None
    """Is called with the retention that `auto_restore` has found in the backup, to store it."""
    check_server: Callable[[], Awaitable[None]] | None = None
    """Raises if the node's server could not start; is called before a backup is taken over."""
    is_undeclared: bool = False
    """Whether `connect` runs the node without a call of `serve()`.

    Programs of 0.5.0 learn from a logged error that another instance has taken their backup over.
    So such a node logs an error when it first refuses a command for that reason.
    """
    known_log: str = ""
    """The identity of the shared log that this process has used before."""
    on_locked: Callable[[], None] = lambda: None
    """Is called when the node has locked its directory, before it opens the log."""
    head_start: Callable[[], HeadStart | None] = lambda: None
    """Returns this process's head start, if any; the node calls it once the directory is locked."""
    on_applied: Callable[[CommitLog, EntryBlock], None] | None = None
    """Is called with the entries of each applied chunk."""
    waiting_workers: Callable[[], list[bool]] = list
    """Returns, for each worker that could become the primary worker next, whether it has the same
    code as this node.
    """
    checked: dict[tuple[str, str], MachineSource] | None = None
    """A cache of the machine sources that the loader has checked, by backend and storage. With it,
    a worker that builds several nodes checks its machine only once.
    """


DEFAULT_ROLE = Role()
