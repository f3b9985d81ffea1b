"""`ServerPart`: the routes, metrics and purge of a `Machine`, which the server asks it for."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Protocol

from dengine_sm._base.signatures import attribute
from dengine_sm.errors import UnsupportedError
from dengine_sm.node import Node
from dengine_sm.node._internal import core_of, machine_of

if TYPE_CHECKING:
    from prometheus_client.core import Metric

    from dengine_sm.api import node_pb2 as node_pb
    from dengine_sm.contract import ApplyResult
    from dengine_sm.etcd._quota import Space
    from dengine_sm.rpc._web import Answer
    from dengine_sm.server._http import Limits, PageRequest


class ServerPart(Protocol):
    """What `machine.__service__()` returns. It has no state, so it outlasts a rebuild."""

    async def run_query(self, node: Node, query: bytes) -> ApplyResult:
        """Run an encoded query; return what it returned or raised, encoded as for a command."""

    async def call_machine(
        self, node: Node, request: node_pb.CallMachineRequest, space: Space
    ) -> node_pb.CallMachineResponse:
        """Answer `CallMachine`; `space` has the quota."""

    async def watch_query(self, node: Node, query: bytes, call: Any) -> None:
        """Answer `WatchQuery`, whose request was read from `call`."""

    async def list_jobs(
        self, node: Node, request: node_pb.ListJobsRequest
    ) -> node_pb.ListJobsResponse:
        """Answer `ListJobs`."""

    async def change_jobs(self, node: Node, request: node_pb.ChangeJobsRequest) -> None:
        """Do what `ChangeJobs` asks for."""

    def count_queries(self, node: Node, request: node_pb.ReportQueriesRequest) -> None:
        """Do what `ReportQueries` asks for."""

    async def answer_page(self, node: Node, request: PageRequest, limits: Limits) -> Answer:
        """Answer an HTTP request under `/machine/`, or raise what `http_error` translates."""

    def metrics(self, node: Node) -> Iterable[Metric]:
        """Return the metrics of commands, queries, timers and tasks."""

    async def erase(self, node: Node) -> None:
        """Remove what the state still has of deleted values, as the first step of a purge."""


def part_of(node: Node) -> ServerPart | None:
    """Return the part of a node's machine; None for another kind, and before the start."""
    return _part_in(machine_of(node))


def required_part(node: Node) -> ServerPart:
    """Return the part for a route that only a running `Machine` has.

    The class is asked, because any state machine with `SupportsOperations` may run one.

    Raises:
        NotRunningError: the node does not run.
        UnsupportedError: it runs another kind of machine.
    """
    if (part := _part_in(node.machine_class)) is None:
        raise UnsupportedError(f"{core_of(node).source.name!r} is no Machine")
    return part


def _part_in(owner: object) -> ServerPart | None:
    service = attribute(owner, "__service__")
    part: ServerPart | None = service() if service else None
    return part
