"""Routes the queries and watches of a `Machine` that do not run in the caller's process."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

from dengine_sm._base.concurrency.overload.shed import SPARED
from dengine_sm._connect.application.query_metrics import LocalQueries
from dengine_sm._connect.calls.errors import as_from_server, closed
from dengine_sm._connect.calls.router import Router
from dengine_sm._connect.calls.sender import Sender
from dengine_sm._connect.election.decisions import Happened
from dengine_sm.application._model import served_tasks
from dengine_sm.contract import ApplyResult
from dengine_sm.errors import ClientError, DEngineError
from dengine_sm.node import Node
from dengine_sm.server._application.encoded_query import run_query


class MachineRouter(Router):
    """A `Router` that also sends a `Machine`'s encoded queries and watches to the node."""

    def __init__(self, sender: Sender) -> None:
        super().__init__(sender)
        self.local_queries = LocalQueries(sender)
        self._reporting: asyncio.Task[None] | None = None
        self._watches: set[Any] = set()

    def start(self) -> None:
        """Start routing and, in a worker, begin to send the node the metrics of local queries."""
        super().start()
        if self.worker is not None:
            self._reporting = asyncio.create_task(self.local_queries.run())
            served_tasks.add(self._stands_by)

    def _stands_by(self, module: str, name: str) -> bool:
        """Tell whether this process would take over the tasks of another, which it cannot see."""
        worker = self.worker
        assert worker is not None
        is_serving = worker.has_been_ready and not worker.own.is_client
        return is_serving and worker.node is None and worker.directory.config.node.run_tasks

    def prepare_close(self) -> None:
        """Before a close, abandon the check of this process's deploy, unless a call is active."""
        if self.worker is not None and not self.has_calls:
            self.worker.end_preparation()

    async def _disconnect(self) -> None:
        served_tasks.remove(self._stands_by)

        # The watches are closed here, because the ending event loop would close them in any order.
        for watch in [*self._watches]:
            with suppress(RuntimeError):  # a caller waits in the watch, and is cancelled later
                await watch.aclose()
        if self._reporting is not None:
            # The remaining counts are sent only if another process runs the node. The metrics of
            # this process's node end with it anyway.
            if self.worker and self.worker.own.primary:
                await self.local_queries.report_last()
            self._reporting.cancel()
        if session_ids := self.queue.session_ids:
            with suppress(ClientError):  # the sessions then expire
                await self.sender.grpc.close_sessions(session_ids)
        await super()._disconnect()

    async def scrape(self) -> str:
        """Return the node's metrics, which include this process's queries."""
        await self.local_queries.report()
        return await super().scrape()

    async def query(
        self,
        query: bytes,
        schema_error: Exception | None,
        is_spared: bool,
        spent_s: float = 0.0,
    ) -> ApplyResult:
        """Have the node run a query; an earlier attempt has used `spent_s` of the timeout."""
        SPARED.set(is_spared)  # the background thread does not see the caller's context

        async def ask(node: Node | None) -> ApplyResult:
            if node is None:
                return await self._forward(partial(self.sender.grpc.query, query), schema_error)
            try:
                return await run_query(node, query)
            except DEngineError as exc:
                raise as_from_server(exc, writes=False) from exc

        return await self.retry(ask, spent_s=spent_s)

    async def _forward(
        self, ask: Callable[[], Awaitable[ApplyResult]], schema_error: Exception | None
    ) -> ApplyResult:
        """Send a query to the primary worker, or to the servers."""
        if (worker := self.worker) is None:
            return await ask()
        # The primary worker's older code could answer, but that would hide that this newer code
        # cannot start on the stored state.
        if schema_error and worker.own.has_newer_code:
            raise schema_error

        worker.forwards_queries = True
        worker.report(Happened.PRIMARY_ANSWERS)
        return await ask()

    async def watch(
        self, query: bytes, schema_error: Exception | None
    ) -> AsyncGenerator[ApplyResult]:
        """Yield the results of a watched query from the node.

        Even the primary worker uses the gRPC socket for this, so that the watch outlasts a
        takeover.
        """
        results = None

        async def begin(_: Node | None) -> ApplyResult:
            nonlocal results
            results = self.sender.grpc.watch_query(query)
            return await self._forward(results.__anext__, schema_error)

        first = await self.retry(begin)
        assert results is not None
        self._watches.add(results)
        try:
            yield first
            async for result in results:
                yield result
            raise closed()
        finally:
            self._watches.discard(results)
            await results.aclose()
