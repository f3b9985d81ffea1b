"""Runs in a connection's background thread, and takes queries to the node wherever that runs now.

The router also starts and stops the election and the queue of commands.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, TypeVar

from dengine_sm._base.concurrency.call_errors import as_wrong_call, lasting_like
from dengine_sm._base.concurrency.loop_guard import cancel_all
from dengine_sm._base.concurrency.loop_thread import too_late
from dengine_sm._base.concurrency.retries import Backoff
from dengine_sm._connect import late_imports
from dengine_sm._connect.calls.command_queue import FIRST_PAUSE_S, LONGEST_PAUSE_S, CommandQueue
from dengine_sm._connect.calls.errors import TEMPORARY, closed, failure
from dengine_sm._connect.calls.sender import Sender
from dengine_sm.errors import ClientError, CommitLogError, DEngineError
from dengine_sm.node import Node

T = TypeVar("T")

FINISH_S = 5.0
"""How long a close waits for the calls that are under way."""
_WATCH_PAUSE_S = 0.1


class Router:
    """Takes a connection's calls to the node, wherever that runs now, in the background thread.

    The router also starts and stops the election and the queue of commands. Each kind of machine
    has a subclass, which adds its queries.
    """

    def __init__(self, sender: Sender) -> None:
        self.sender = sender
        self.election = sender.election
        self.worker = sender.worker
        self.timeout_s = sender.timeout_s
        self.queue = CommandQueue(sender)
        self._reads = 0
        """The number of queries and status calls that `retry` is trying at present."""
        self._is_closing = False
        self._electing: asyncio.Task[None] | None = None
        self._importing: list[asyncio.Task[None]] = []

    @property
    def has_calls(self) -> bool:
        """Whether a command, a query or a status call is under way in the background thread."""
        return self._reads > 0 or not self.queue.is_idle

    def start(self) -> None:
        """Allow calls, and start the tasks of the election and of the queue of commands."""
        self.queue.shed.start()
        if self.election is not None:
            self._electing = asyncio.create_task(self.election.run())
            self._importing.append(asyncio.create_task(late_imports.import_soon()))
        self._sending = asyncio.create_task(self.queue.run())

    async def close(self) -> None:
        """Let the calls under way finish, hand the node over, and fail the remaining calls."""
        self._is_closing = self.queue.is_closing = True
        finishing = Backoff(FIRST_PAUSE_S, timeout_s=FINISH_S)
        # This polls, because signalling an event at the end of each call would slow every call.
        while self.has_calls and finishing.left_s() > 0:
            await finishing.pause()

        try:
            await self.queue.shed.send_last()
            await self._disconnect()
        finally:
            try:
                if self.election is not None and self._electing is not None:
                    self.election.close()
                    await self._electing
            finally:
                # The queue stops last, because a stopping node still answers the commands that it
                # has received.
                await cancel_all([self._sending, *self._importing])
                self.sender.disconnect()

    async def _disconnect(self) -> None:
        await self.sender.close_grpc()

    async def scrape(self) -> str:
        """Return the node's metrics."""
        await self.queue.shed.send()
        return await self.sender.grpc.metrics()

    async def status(self) -> dict[str, Any]:
        """Return the node's status."""
        return await self.sender.grpc.client.status()

    async def wait_ready(self) -> None:
        """Wait until there is a node, even beyond the timeout while a worker is starting it."""

        async def ask(node: Node | None) -> None:
            if self.worker is None:
                await self.sender.grpc.client.status()
            else:
                self.worker.has_been_ready = True

        while True:
            try:
                return await self.retry(ask)
            except ClientError as exc:
                is_final = self._is_closing or exc.is_lasting or exc.code not in TEMPORARY
                if is_final or not (self.worker and self.worker.is_starting):
                    raise

    async def probe(self, ask: Callable[[], Awaitable[T]], timeout_s: float) -> T:
        """Ask the node for its metrics or status, with a shorter timeout than other calls."""
        try:
            async with asyncio.timeout(timeout_s):
                if self.worker and self.worker.other_primary and not self.worker.own.primary:
                    # The primary worker still serves while this process checks its deploy.
                    with suppress(ClientError):
                        return await ask()
                return await self.retry(lambda _: ask())
        except TimeoutError:
            error = too_late(timeout_s, False)
            worker = self.worker
            if worker and not (worker.node or worker.other_primary):
                error.args = (f"{error}: {worker.obstacle}",)
            raise error from None

    async def retry(
        self, read: Callable[[Node | None], Awaitable[T]], *, spent_s: float = 0.0
    ) -> T:
        """Make a read-only call, and retry it after temporary errors until the timeout.

        Any other error is raised at once, and closing the connection ends the retries too.

        Args:
            read: gets the node if this process runs it, and otherwise None.
            spent_s: the part of the timeout that the caller has used already.
        """
        backoff = Backoff(FIRST_PAUSE_S, LONGEST_PAUSE_S, timeout_s=self.timeout_s - spent_s)
        self._reads += 1
        try:
            while not self._is_closing:
                try:
                    return await read(self.election.find_node() if self.election else None)
                except ClientError as exc:
                    if exc.code not in TEMPORARY:
                        raise as_wrong_call(exc) from exc.__cause__
                    if exc.is_lasting:
                        raise lasting_like(exc, failure(str(exc), exc.code)) from exc.__cause__
                    waited_s = self.timeout_s - backoff.left_s()
                    if self.worker and (error := self.worker.error_after(waited_s, exc)):
                        raise error.with_traceback(None) from None
                    if backoff.left_s() <= 0:
                        text = f"no result within {self.timeout_s:g} s: {exc}"
                        raise failure(text, exc.code) from exc

                changed = self.worker.changed if self.worker else None
                await backoff.pause(backoff.left_s(), changed)

            raise closed()
        finally:
            self._reads -= 1

    @staticmethod
    def is_outage(error: DEngineError) -> bool:
        """Tell whether a query has failed only because the node or its log is out of reach."""
        if isinstance(error, ClientError):
            return error.code in TEMPORARY and not error.is_lasting
        # A `CommitLogError` comes from a failed start of this process's own node.
        return isinstance(error, CommitLogError) and not error.is_lasting

    async def pause_watch(self) -> None:
        """Wait before a watch asks again; raise `ClientError` if the connection is closing."""
        try:
            await asyncio.sleep(_WATCH_PAUSE_S)
        finally:
            if self._is_closing:  # also if the close has cancelled the wait
                raise closed()
