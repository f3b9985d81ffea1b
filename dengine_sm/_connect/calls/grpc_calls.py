"""The calls that a connection makes over gRPC, to servers or to the primary worker's socket.

No other module of `connect` imports the client or protobuf; see `late_imports.py`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Protocol

from dengine_sm._rpc import RpcError
from dengine_sm._rpc.api import node_pb2 as node_pb
from dengine_sm.client._client import (
    Client,
    apply_result,
    call_service,
    close_sessions,
    query_encoded,
    send_all_keyed,
    send_envelope,
    send_keyed,
)
from dengine_sm.client.watch import Changes, wait_for_other, watch_query
from dengine_sm.contract import ApplyResult
from dengine_sm.errors import ClientError
from dengine_sm.node._state.session_table import Refusal
from dengine_sm.node._versions.switch_refusal import SwitchRefusedError


class QueryDurations(Protocol):
    """The histogram of the local queries with one name and outcome."""

    @property
    def name(self) -> str: ...
    @property
    def outcome(self) -> str: ...
    @property
    def counts(self) -> Sequence[int]: ...
    @property
    def sum_s(self) -> float: ...


class GrpcCalls:
    """Makes one attempt at each call through a `Client`; a failure raises `ClientError`."""

    def __init__(self, client: Client) -> None:
        self.client = client

    # Any machine

    async def metrics(self) -> str:
        """Return the node's metrics."""
        request = node_pb.MetricsRequest()
        response = await call_service(self.client, request, node_pb.MetricsResponse, writes=False)
        return response.text

    async def measure_parallel(self, timeout_s: float) -> int:
        """Return how many queries the node can run at once without slowing each other down."""
        request = node_pb.MeasureLoadRequest()
        response = await call_service(
            self.client, request, node_pb.MeasureLoadResponse, writes=False, timeout_s=timeout_s
        )
        return response.parallel_queries

    async def report_shed(self, count: int) -> None:
        """Add shed calls to the node's metrics."""
        request = node_pb.ReportQueriesRequest(shed_calls=count)
        await call_service(self.client, request, node_pb.ReportQueriesResponse)

    # A custom state machine

    async def send_envelope(self, command: bytes) -> ApplyResult:
        """Send a command that is wrapped with its session."""
        return await send_envelope(self.client, command)

    async def send_envelopes(self, commands: Sequence[bytes]) -> Sequence[ApplyResult]:
        """Send such commands in one request, whose order the server keeps.

        If the results cover only the first commands, the others have not run.
        """
        return await self._call_for_sessions(node_pb.ApplyInSessionsRequest(envelopes=commands))

    async def open_sessions(self, command: bytes, count: int) -> Sequence[ApplyResult]:
        """Open sessions in one request; `command` is that of a request for a single session."""
        request = node_pb.OpenSessionsRequest(count=count, command=command)
        return await self._call_for_sessions(request)

    async def _call_for_sessions(
        self, request: node_pb.ApplyInSessionsRequest | node_pb.OpenSessionsRequest
    ) -> Sequence[ApplyResult]:
        response = await call_service(self.client, request, node_pb.SessionResults, in_session=True)

        results = [*map(apply_result, response.results)]
        for position in response.refusals:
            refused = results[position]
            results[position] = Refusal(refused.index, refused.outcome, refused.value)
        return results

    async def switch_version(self, version: str, timeout_s: float) -> str:
        """Switch the log to a version; a refusal raises `ConfigError` with the node's text."""
        try:
            return await self.client.switch_version(version, timeout_s=timeout_s)
        except ClientError as exc:
            if exc.code == "INVALID_ARGUMENT" and isinstance(exc.__cause__, RpcError):
                raise SwitchRefusedError(exc.__cause__.message) from None
            raise

    async def wait_for_other(self, query: bytes, answer: bytes) -> None:
        """Wait until the answer to a query may differ from `answer`."""
        await wait_for_other(self.client.servers, query, answer)

    # A `Machine`

    async def send_keyed(self, command: bytes) -> ApplyResult:
        """Send a command that has a session or an idempotency key."""
        return await send_keyed(self.client, command)

    async def send_all_keyed(self, commands: Sequence[bytes]) -> Sequence[ApplyResult]:
        """Send such commands in one request, whose order the server keeps."""
        return await send_all_keyed(self.client, commands)

    async def query(self, query: bytes) -> ApplyResult:
        """Run an encoded query."""
        return await query_encoded(self.client, query)

    def watch_query(self, query: bytes) -> Changes[ApplyResult]:
        """Yield the result of an encoded query, and again whenever it changes."""
        return watch_query(self.client.servers, query, apply_result)

    async def report_queries(self, series: Iterable[QueryDurations], timeout_s: float) -> None:
        """Add local queries to the node's metrics."""
        queries = [
            node_pb.QueryDurations(
                name=query.name, outcome=query.outcome, counts=query.counts, sum_s=query.sum_s
            )
            for query in series
        ]
        request = node_pb.ReportQueriesRequest(queries=queries)
        await call_service(self.client, request, node_pb.ReportQueriesResponse, timeout_s=timeout_s)

    async def close_sessions(self, session_ids: Collection[int]) -> None:
        """Close sessions; if no server answers in time, they expire there."""
        await close_sessions(self.client, session_ids)
