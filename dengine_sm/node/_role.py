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
    """Work that a process has done for its node while another process still served.

    That is a copy of the state from the node's own directory, and the check of a deploy on it.
    """

    def has_rows_for(self, log: CommitLog) -> bool:
        """Tell whether `fill` has a copy to hand over, after which the log continues."""

    def fill(self, machine: StateMachine) -> bool:
        """Move the copy into an empty machine, if that keeps its rows in memory too."""

    async def continue_check(self, machine: StateMachine, log: CommitLog) -> None:
        """Let a machine continue the check, before it applies an entry."""


@attrs.frozen(kw_only=True)
class Role:
    """What `connect` and the tools ask of a node; the defaults are those of `NodeBuilder.build`."""

    is_copy: bool = False
    """A node on a copy of a directory neither deploys nor runs timers."""
    is_temporary: bool = False
    """Whether this is the temporary node of a tool or a client, which commits only on request.

    Such a node offers and deploys no schema or settings, runs no timer, task or maintenance, and
    deletes history only for a purge.
    """
    is_trial: bool = False
    """Whether the node only tries a start on a copy, before `auto_restore` takes a backup over."""
    is_service: bool = False
    """Whether its program is declared as the service, as by `serve()`, and so is no script."""
    processes: object = None
    """The processes that share the node through `connect`, for the machine's evaluator."""
    history: Callable[[], HistorySection] | None = None
    """Returns what is retained, in place of the configured `[history]`."""
    history_version: Callable[[], object] = lambda: None
    """Returns a value that changes with `history`, and is cheaper to get."""
    new_history: Callable[[], HistorySection | None] = lambda: None
    """Returns the retention that is being deployed, if any; a full store cannot record it."""
    keep_history: Callable[[HistorySection], None] = lambda history: None
    """Is given the retention that a restore has found."""
    check_server: Callable[[], Awaitable[None]] | None = None
    """Raises if the node's server could not start; is called before a backup is taken over."""
    is_undeclared: bool = False
    """Whether `connect` runs it without `serve()`. Programs of 0.5.0 learn from a logged error
    that such an instance was replaced, so it logs one when it refuses a command for that reason."""
    known_log: str = ""
    """The identity of the shared log that this process has used before."""
    on_locked: Callable[[], None] = lambda: None
    """Is called when the node has its directory, before it opens the log."""
    head_start: Callable[[], HeadStart | None] = lambda: None
    """Is asked once the directory is locked."""
    on_applied: Callable[[CommitLog, EntryBlock], None] | None = None
    """Is called with the entries of each applied chunk."""
    waiting_workers: Callable[[], list[bool]] = list
    """Tells of each process that could host the directory next whether it has the same code."""
    checked: dict[tuple[str, str], MachineSource] | None = None
    """The sources of this machine that the loader has checked, by backend and storage."""


DEFAULT_ROLE = Role()
