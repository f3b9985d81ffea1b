"""What the servers of this package need of a node, beyond its public methods. Internal."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

from dengine_sm._base.signatures import offered
from dengine_sm.config import HistorySection
from dengine_sm.contract import ApplyResult, ReadConsistency
from dengine_sm.log._optional import SupportsLocalFiles
from dengine_sm.node._node import Node
from dengine_sm.node._shared_rows import SharedRows as SharedRows
from dengine_sm.node._shared_rows import open_shared_rows as open_shared_rows
from dengine_sm.node._status import CutOffError

T = TypeVar("T")


def share(node: Node, processes: object) -> None:
    """Tell the evaluator, before the start, of the processes that call the node."""
    node._processes = processes
    if (log := offered(node._log, SupportsLocalFiles)) is not None:
        # Only a public server has other work for the event loop.
        log.may_block = not node.config.server.enabled


def machine_of(node: Node) -> Any:
    """Return the state machine that answers reads, or None; for any thread."""
    return node._manager.machine


def only_follow(node: Node) -> None:
    """Keep a node on a copy of a directory from deploying, and from running timers."""
    node._is_copy = True


def commit_own(node: Node, request: bytes) -> Awaitable[ApplyResult]:
    """Hand the evaluator a request that it would refuse from a client."""
    if node._committer is None:
        raise node._refusal()
    return node._committer.enqueue(request)


@contextmanager
def least_history(node: Node) -> Iterator[None]:
    """Let the snapshots within the block delete all that they can."""
    snapshotter = node._snapshotter
    snapshotter.purges += 1
    try:
        yield
    finally:
        snapshotter.purges -= 1


def retain(node: Node, limits: Callable[[], HistorySection]) -> None:
    """Before the start, let a function say what is retained, in place of the configuration."""
    node._history = limits


def state_directory(node: Node) -> Path | None:
    """Return the directory of the state in use."""
    return node._directory.state


def log_of(node: Node) -> Any:
    """Return the commit log."""
    return node._log


def read_barrier(node: Node) -> Awaitable[None]:
    """Wait until everything that was acknowledged before is applied."""
    return node._reads.barrier()


def wait_applied(node: Node, index: int) -> Awaitable[None]:
    """Wait until the entry with this index is applied."""
    return node._applier.wait_applied(index)


async def read_machine(node: Node, read: Callable[[Any], T]) -> T:
    """Call a function with the state machine, in a thread, like a linearizable read."""
    return await node._reads.run(
        ReadConsistency.LINEARIZABLE, lambda can: read(can.machine), is_query=True
    )


async def local_revisions(node: Node) -> tuple[int, int]:
    """Return `Node.revisions` as far as this node has applied the log."""
    return await node._reads.run(ReadConsistency.EVENTUAL, lambda can: can.revisions())


async def known_revisions(node: Node) -> tuple[int, int]:
    """Return `Node.revisions`; the local ones if the node is cut off."""
    if node._shared is None:
        return await node.revisions()
    try:
        async with node.unless_cut_off():
            return await node.revisions()
    except CutOffError:
        return await local_revisions(node)
