"""The metrics of local queries, which each process reports to the node."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from dengine_sm._connect import late_imports
from dengine_sm._connect.calls.sender import Sender
from dengine_sm.application._runtime.call_metrics import CallMetrics
from dengine_sm.errors import ClientError

_REPORT_S = 1.0


class LocalQueries:
    """Counts the queries that run in this process, and reports them to the node."""

    def __init__(self, sender: Sender) -> None:
        self.metrics = CallMetrics()
        self._sender = sender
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
            try:
                await self._sender.grpc.report_queries(series, _REPORT_S)
            except ClientError as exc:
                if exc.outcome_known:
                    self.metrics.merge(series)

    async def report_last(self) -> None:
        """Send the remaining counts when the connection closes, without delaying it for long."""
        with suppress(ClientError, TimeoutError):
            if self.metrics.series():
                late_imports.import_now()  # this must not use up the short time for the report
            await asyncio.wait_for(self.report(), _REPORT_S / 4)
