"""Tells the operator and the node's metrics of the calls that a connection has shed."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from contextvars import Context

from dengine_sm._base.concurrency.overload.shed import warn_of_shedding
from dengine_sm._connect.calls.errors import TEMPORARY
from dengine_sm._connect.calls.sender import Sender
from dengine_sm.errors import ClientError

_REPORT_S = 1.0


class ShedReport:
    """Counts shed calls, and reports them to the node, which has the totals of all workers."""

    def __init__(self, sender: Sender) -> None:
        self._sender = sender
        worker = sender.worker
        self._service = str(worker.directory.path) if worker else sender.grpc.client.servers.name
        self._counts: deque[int] = deque()
        self._later: asyncio.Task[None] | None = None
        self._sending = asyncio.Lock()
        """Held while shed calls are reported to the node.

        A request for the metrics waits for this lock, so that the metrics include those calls.
        """

    def start(self) -> None:
        """Send the reports from the running event loop."""
        self._loop = asyncio.get_running_loop()

    def add(self, count: int) -> None:
        """Count calls that were just shed; any thread may call this."""
        warn_of_shedding("dengine_sm.connect", f"the service of {self._service}")
        self._counts.append(count)
        with suppress(RuntimeError):  # a query has outlasted the connection
            self._loop.call_soon_threadsafe(self._schedule, context=Context())

    def _schedule(self) -> None:
        if self._later is None or self._later.done():
            self._later = asyncio.create_task(self._send_later())

    async def _send_later(self) -> None:
        while self._counts:
            await asyncio.sleep(_REPORT_S)
            await self.send()

    async def send(self) -> None:
        """Send the node the number of calls that were shed since the last report.

        If the node has certainly not received the number, and a retry may help, the number is kept
        for the next report.
        """
        async with self._sending:
            if not (count := sum(self._counts.popleft() for _ in range(len(self._counts)))):
                return
            try:
                await self._sender.grpc.report_shed(count)
            except ClientError as exc:
                if exc.outcome_known and exc.code in TEMPORARY:
                    self._counts.append(count)

    async def send_last(self) -> None:
        """Send a last report when the connection closes, without delaying the close for long."""
        if self._counts:
            with suppress(TimeoutError):
                await asyncio.wait_for(self.send(), _REPORT_S / 4)
