"""Takes the calls of a custom state machine from their callers' threads and event loops."""

from __future__ import annotations

import asyncio
import math
import queue
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from dengine_sm._base.loop_thread import limit_of, too_late
from dengine_sm._base.threads import QueryThreads
from dengine_sm._connect.command_queue import Call
from dengine_sm._connect.command_socket import CommandClient
from dengine_sm._connect.custom_router import CustomRouter
from dengine_sm._connect.custom_socket import send_envelopes, send_query
from dengine_sm._connect.dispatcher import Dispatcher
from dengine_sm._connect.router import FINISH_S
from dengine_sm._connect.unreachable_log import add_cause
from dengine_sm._connect.waiters import Deadlines, Waiter, tell
from dengine_sm.contract import ApplyResult
from dengine_sm.errors import ClientError, NotRunningError, QueryError
from dengine_sm.node._internal import core_of
from dengine_sm.node._reads.reads import Asked

W = TypeVar("W", bound=Waiter)

_SOCKETS = 32
"""So many queries use the command socket at a time; others go through the router."""
_FINAL = (bytes, QueryError)


class CustomDispatcher(Dispatcher):
    """Commands join the router's queue. A query passes the router only if there is no answer.

    Args:
        router: not started.
        max_staleness_s: how long before a query its read barrier may have begun. Without a new one,
            it still sees the connection's earlier calls: the same node has answered those, or else
            it has caught up with the log at its start.
    """

    router: CustomRouter

    def __init__(self, router: CustomRouter, max_staleness_s: float) -> None:
        path = router.hosting and str(router.hosting.directory.command_socket)
        self._sockets = [CommandClient(path, router.timeout_s) for _ in range(_SOCKETS + 1) if path]
        self._for_commands, self._for_queries = self._sockets[:1], self._sockets[1:]
        self._limit_s = limit_of(router.timeout_s)
        self._deadlines, self._threads = Deadlines(self._limit_s), QueryThreads()
        self._asking: set[Waiter] = set()
        """The callers of the queries that this process's node has."""
        self._max_staleness_s, self._barrier_s = max_staleness_s, -math.inf
        self._is_closed = False
        super().__init__(router, None)

    # Commands

    def execute(self, command: bytes) -> ApplyResult:
        """Commit a command once, and block until it has a result."""
        call = Call(command, waiter := queue.SimpleQueue[Any]())
        outcome = self._send_alone(call)
        try:
            if outcome is None:
                self.router.queue.add(call)
                with suppress(queue.Empty):
                    left_s = call.began_s + self._limit_s - time.monotonic()
                    outcome = waiter.get(timeout=max(0, left_s))
        except KeyboardInterrupt:
            self.note_interrupt()
            raise
        finally:
            if outcome is None:  # also after Ctrl-C
                self.router.queue.abandon(call)
        return self._result_of(call, outcome)

    async def execute_async(self, command: bytes) -> ApplyResult:
        """Do the same without blocking the caller's event loop."""
        call, outcome = Call(command, waiter := asyncio.get_running_loop().create_future()), None
        try:
            self.router.queue.add(call)
            outcome = await self._deadlines.wait(waiter)
        except asyncio.CancelledError:
            self.note_interrupt()
            raise
        finally:
            if outcome is None:
                self.router.queue.abandon(call)
        return self._result_of(call, outcome)

    def _send_alone(self, call: Call) -> ApplyResult | Exception | None:
        """Send a command that has no others to wait for to another process, from this thread."""
        router, host = self.router, self.hosting.own.host if self.hosting else None
        if host is None or not (router.queue.is_idle and router.is_understood_by(host)):
            return None
        # The queue has sent a command before if it has a session, so the election knows of it.
        if (socket := _take(self._for_commands)) is None:
            return None
        try:
            if not router.queue.lend_session(call):
                return None
            return router.queue.conclude(call, send_envelopes(socket, [call.envelope()])[0])
        finally:
            self._put_back(socket, self._for_commands)

    def _result_of(self, call: Call, outcome: ApplyResult | Exception | None) -> ApplyResult:
        if isinstance(outcome, ApplyResult):
            return outcome
        raise self._own(outcome or too_late(self.router.timeout_s, call.may_have_run))

    def _own(self, error: Exception) -> Exception:
        """Return the error of one caller; those of a batch share theirs."""
        if type(error) is ClientError:
            shared, error = error, ClientError(str(error), code=error.code)
            error.is_lasting = shared.is_lasting
            error.outcome_known, error.__cause__ = shared.outcome_known, shared.__cause__
            add_cause(error, self._directory)
        return error.with_traceback(None)

    # Queries

    def query(self, query: bytes) -> bytes:
        """Return the machine's answer."""
        began_s, outcome = time.monotonic(), None
        may_be_stale = 0 <= began_s - self._barrier_s < self._max_staleness_s
        route: queue.SimpleQueue[Any] | CommandClient | None = self._begin(
            query, may_be_stale, queue.SimpleQueue
        )
        if isinstance(route, CommandClient):
            outcome = self._ask_host(route, query, may_be_stale)
        elif route is not None:
            try:
                outcome = route.get(timeout=self._limit_s)
            except queue.Empty:
                raise self._too_late() from None
            finally:
                self._asking.discard(route)
        if not isinstance(outcome, _FINAL):
            work = self._repeat(query, may_be_stale, began_s)
            outcome = self.run(work, self.router.timeout_s, False, began_s)
        return self._answer_of(outcome, may_be_stale, began_s)

    async def query_async(self, query: bytes) -> bytes:
        """Do the same without blocking the caller's event loop."""
        began_s, outcome = time.monotonic(), None
        may_be_stale = 0 <= began_s - self._barrier_s < self._max_staleness_s
        route = self._begin(query, may_be_stale, asyncio.get_running_loop().create_future)
        if isinstance(route, CommandClient):
            outcome = await self._threads.run(partial(self._ask_host, route, query, may_be_stale))
        elif route is not None:
            try:
                if (outcome := await self._deadlines.wait(route)) is None:
                    raise self._too_late()
            finally:
                self._asking.discard(route)
        if not isinstance(outcome, _FINAL):
            work = self._repeat(query, may_be_stale, began_s)
            outcome = await self.run_async(work, self.router.timeout_s, False, began_s)
        return self._answer_of(outcome, may_be_stale, began_s)

    def _answer_of(self, outcome: bytes | QueryError, may_be_stale: bool, began_s: float) -> bytes:
        """Note the read barrier of a query, and return its answer."""
        if not may_be_stale and began_s > self._barrier_s:  # a lost race only costs a barrier
            self._barrier_s = began_s
        if isinstance(outcome, QueryError):
            raise outcome
        return outcome

    def _begin(
        self, query: bytes, may_be_stale: bool, new_waiter: Callable[[], W]
    ) -> W | CommandClient | None:
        """Choose the route of a query.

        Returns:
            A waiter if this process's node has begun the query, which the caller removes from
            `_asking`; a socket for `_ask_host`; or None, which leaves the query to the router.
        """
        if node := self.hosting and self.hosting.node:
            waiter = new_waiter()
            reply = waiter.put if isinstance(waiter, queue.SimpleQueue) else partial(_tell, waiter)
            try:
                self._asking.add(waiter)
                asked = Asked(query, reply, lambda: waiter in self._asking, may_be_stale)
                core_of(node).reads.begin_query(asked)
            except BaseException:
                self._asking.discard(waiter)
                raise
            return waiter
        # The router sends the first query to each host, because the election has a say in that.
        host = self.hosting and self.hosting.own.host
        return _take(self._for_queries) if host and host is self.router.asked_host else None

    def _ask_host(
        self, socket: CommandClient, query: bytes, may_be_stale: bool
    ) -> bytes | QueryError | None:
        assert self.hosting is not None
        host = self.router.asked_host
        try:
            outcome = send_query(socket, query, may_be_stale)
        finally:
            self._put_back(socket, self._for_queries)
        return outcome if self.hosting.own.host is host else None  # a successor may be older

    def _repeat(
        self, query: bytes, may_be_stale: bool, began_s: float
    ) -> Coroutine[Any, Any, bytes]:
        """Return the router's attempts at a query that has no answer, if time is left."""
        if (spent_s := time.monotonic() - began_s) >= self.router.timeout_s:
            raise self._too_late()
        return self.router.query(query, spent_s, may_be_stale)

    def _too_late(self) -> Exception:
        return self._own(too_late(self.router.timeout_s, False))

    # Closing

    def _put_back(self, socket: CommandClient, idle: list[CommandClient]) -> None:
        idle.append(socket)
        if self._is_closed:  # `close` has given up waiting for it
            socket.close()

    def _finish_direct_calls(self) -> None:
        def is_busy() -> bool:
            idle = len(self._for_commands) + len(self._for_queries)
            return bool(self._asking) or idle < len(self._sockets)

        end_s = time.monotonic() + FINISH_S
        while is_busy() and time.monotonic() < end_s:
            time.sleep(0.002)

    def close(self) -> None:
        """Close as a `Dispatcher` does, and end the queries that still wait."""
        try:
            super().close()
        finally:
            self._is_closed = True
            tell((waiter, NotRunningError()) for waiter in self._asking.copy())
            self._threads.close()
            for socket in self._sockets:
                socket.interrupt_query()
                socket.close()


def _tell(waiter: Waiter, outcome: object) -> None:
    tell([(waiter, outcome)])


def _take(idle: list[CommandClient]) -> CommandClient | None:
    try:
        return idle.pop()  # without a check first: other threads pop too
    except IndexError:
        return None
