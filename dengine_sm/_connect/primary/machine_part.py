"""The protocol that each kind of machine implements for the election loop and the node's start."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable
    from pathlib import Path

    from dengine_sm._connect.election.worker import DeployCheck
    from dengine_sm._connect.target import Directory
    from dengine_sm.entries import EntryBlock
    from dengine_sm.log.contract import CommitLog
    from dengine_sm.node import Node, NodeBuilder
    from dengine_sm.node._role import HeadStart
    from dengine_sm.plugins._loader.source import MachineSource


class Sockets(NamedTuple):
    """The sockets that the primary worker serves for one kind of machine, during one node's run."""

    servers: dict[Path, Callable[[Node, set[asyncio.Transport]], asyncio.Protocol]]
    """For each socket's path, a function that makes the primary worker's end of a connection.

    The function takes the same arguments as `CommandServer`.
    """
    on_applied: Callable[[CommitLog, EntryBlock], None] | None = None
    """The node calls this with the entries of each applied chunk, if a socket's server needs them.
    """


class PrimaryPart(Protocol):
    """The part of the primary worker's job that depends on the kind of machine.

    Only the connection's background thread calls it.
    """

    def builder(self, directory: Directory) -> NodeBuilder:
        """Return the builder of the machine's node."""

    def sockets(self, directory: Directory) -> Sockets:
        """Return the sockets to serve during a new run of the machine's node."""

    def has_plugin(self, source: MachineSource) -> bool:
        """Tell whether the machine's node opens files that a forked child cannot open again."""

    def deploy_check(self) -> DeployCheck | None:
        """Return a new check of whether this code can be deployed on the stored data.

        The result is None if this kind of machine takes the node over without such a check.
        """

    def head_start(self) -> HeadStart | None:
        """Return work that this process's local queries have done and its node can reuse, or None.

        To answer queries with code that is not deployed yet, the process has checked that code's
        deploy on a copy of the state.
        """
