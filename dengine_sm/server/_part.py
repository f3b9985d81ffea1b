"""`ServerPart`: the interface through which the server uses what only a `Machine` offers."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Protocol

from dengine_sm._base.signatures import attribute
from dengine_sm.errors import UnsupportedError
from dengine_sm.node import Node
from dengine_sm.node._internal import core_of, machine_of

if TYPE_CHECKING:
    from prometheus_client.core import Metric

    from dengine_sm._rpc._web import Answer
    from dengine_sm._rpc.api import node_pb2 as node_pb
    from dengine_sm._tools.history.source import LogRange
    from dengine_sm.server._http import Limits, PageRequest
    from dengine_sm.server._key_value.quota import Space


class ServerPart(Protocol):
    """The server's calls, pages and metrics that only a `Machine` has.

    `machine.__service__()` returns this object. It has no state, so it stays valid when the node
    rebuilds its machine.
    """

    async def call_machine(
        self, node: Node, request: node_pb.CallMachineRequest, space: Space
    ) -> node_pb.CallMachineResponse:
        """Answer the call `CallMachine`: run a command or query. `space` enforces the quota."""

    async def watch_query(self, node: Node, query: bytes, call: Any) -> None:
        """Send a query's result on the stream `call`, and again whenever the result changes."""

    async def list_jobs(
        self, node: Node, request: node_pb.ListJobsRequest
    ) -> node_pb.ListJobsResponse:
        """Answer the call `ListJobs` with a page of tasks or timers."""

    async def change_jobs(self, node: Node, request: node_pb.ChangeJobsRequest) -> None:
        """Retry or cancel the tasks or timers that the request names."""

    def count_queries(self, node: Node, request: node_pb.ReportQueriesRequest) -> None:
        """Add the queries that another process reports to the node's metrics."""

    async def answer_page(self, node: Node, request: PageRequest, limits: Limits) -> Answer:
        """Answer an HTTP request under `/machine/`.

        The caller turns an exception into an error response, with `http_error`.
        """

    def metrics(self, node: Node) -> Iterable[Metric]:
        """Return the metrics of commands, queries, timers and tasks."""

    def later_marks(self, log_range: LogRange) -> Iterable[str]:
        """Return the `Secret` marks that have to mask the values of a past log range."""

    async def erase(self, node: Node) -> None:
        """Remove what the state still has of deleted values; a purge calls this."""


def part_of(node: Node) -> ServerPart | None:
    """Return the `ServerPart` of a node's `Machine`; None for other kinds or before the start."""
    return _part_in(machine_of(node))


def required_part(node: Node) -> ServerPart:
    """Return the node's `ServerPart`, for a route that only a running `Machine` has.

    The part is taken from the `Machine` class, and not from the node's state machine as in
    `part_of`. Any state machine with `SupportsOperations` may run a `Machine`, and such a state
    machine need not have `__service__`.

    Raises:
        NotRunningError: the node does not run.
        UnsupportedError: the node runs another kind of machine.
    """
    if (part := _part_in(node.machine_class)) is None:
        raise UnsupportedError(f"{core_of(node).source.name!r} is no Machine")
    return part


def _part_in(owner: object) -> ServerPart | None:
    service = attribute(owner, "__service__")
    part: ServerPart | None = service() if service else None
    return part
