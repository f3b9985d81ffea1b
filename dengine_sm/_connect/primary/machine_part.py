"""What the election loop and the node's start ask of a kind of machine."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable
    from pathlib import Path

    from dengine_sm._connect.election.worker import DeployCheck
    from dengine_sm._connect.target import Directory
    from dengine_sm._loader.source import MachineSource
    from dengine_sm.entries import EntryBlock
    from dengine_sm.log.contract import CommitLog
    from dengine_sm.node import Node, NodeBuilder
    from dengine_sm.node._role import HeadStart


class Sockets(NamedTuple):
    """The sockets that one run of a node has for its kind of machine."""

    servers: dict[Path, Callable[[Node, set[asyncio.Transport]], asyncio.Protocol]]
    """Makes the host's end of a connection; see `CommandServer`."""
    on_applied: Callable[[CommitLog, EntryBlock], None] | None = None
    """Gives the servers the entries of each applied chunk."""


class PrimaryPart(Protocol):
    """The part of hosting that depends on the machine; the background thread calls it."""

    def builder(self, directory: Directory) -> NodeBuilder:
        """Return the builder of its node."""

    def sockets(self, directory: Directory) -> Sockets:
        """Return the sockets for a new run of its node."""

    def has_plugin(self, source: MachineSource) -> bool:
        """Tell whether its node opens files that a forked child cannot open again."""

    def is_deployed(self, node: Node) -> bool:
        """Tell whether this process's code has taken effect in its running node."""

    def deploy_check(self) -> DeployCheck | None:
        """Return a new check of its deploy; None if it takes over without one."""

    def head_start(self) -> HeadStart | None:
        """Return what local queries have worked out for the start of its node."""
