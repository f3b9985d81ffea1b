"""The metrics of local queries, which each process reports to the node."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from dengine_sm.api import node_pb2 as node_pb
from dengine_sm.application._runtime.call_metrics import CallMetrics, Series
from dengine_sm.client._client import Client, call_service
from dengine_sm.errors import ClientError

_REPORT_S = 1.0


class LocalQueries:
    """Counts the queries that run in this process, and reports them to the node."""

    def __init__(self, client: Client) -> None:
        self.metrics = CallMetrics()
        self._client = client
        self._reporting = asyncio.Lock()
        """Held while counts are sent to the node. A request for the node's metrics waits for it, so
        that the metrics include those counts.
        """

    async def run(self) -> None:
        """Send the counts to the node about a second after a query, until the task is cancelled."""
        loop = asyncio.get_running_loop()
        has_counts = asyncio.Event()

        def wake() -> None:
            with suppress(RuntimeError):  # a query has outlasted the connection
                loop.call_soon_threadsafe(has_counts.set)

        self.metrics.on_new_series = wake
        has_counts.set()  # a query may have run already
        while True:
            await has_counts.wait()
            await asyncio.sleep(_REPORT_S)
            # The event is cleared before `report` resets the counts. In the other order, a query
            # that is counted in between would go unreported.
            has_counts.clear()
            await self.report()

    async def report(self) -> None:
        """Send the node the queries that were counted since the previous call.

        If the node has certainly not received the counts, they are kept for the next call.
        """
        async with self._reporting:
            if not (series := self.metrics.series(resets=True)):
                return
            request = node_pb.ReportQueriesRequest(queries=map(_message, series))
            try:
                await call_service(
                    self._client, request, node_pb.ReportQueriesResponse, timeout_s=_REPORT_S
                )
            except ClientError as exc:
                if exc.outcome_known:
                    self.metrics.merge(series)

    async def report_last(self) -> None:
        """Send the remaining counts when the connection closes, without delaying it for long."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self.report(), _REPORT_S / 4)


def _message(one: Series) -> node_pb.QueryDurations:
    return node_pb.QueryDurations(
        name=one.name, outcome=one.outcome, counts=one.counts, sum_s=one.sum_s
    )
