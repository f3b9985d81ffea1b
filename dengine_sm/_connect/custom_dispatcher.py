"""Takes the calls of a custom state machine from their callers' threads and event loops."""

from __future__ import annotations

import asyncio
import queue
import time
from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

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
from dengine_sm._simple.thread import Reply
from dengine_sm.contract import ApplyResult
from dengine_sm.errors import ClientError, NotRunningError, QueryError
from dengine_sm.node import Node
from dengine_sm.node._internal import core_of
from dengine_sm.node._reads import Asked

_SOCKETS = 32
"""So many queries use the command socket at a time; others go through the router."""


class CustomDispatcher(Dispatcher):
    """Commands join the router's queue. A query passes the router only if there is no answer."""

    router: CustomRouter

    def __init__(self, router: CustomRouter) -> None:
        path = router.hosting and str(router.hosting.directory.command_socket)
        self._sockets = [CommandClient(path, router.timeout_s) for _ in range(_SOCKETS + 1) if path]
        self._for_commands, self._for_queries = self._sockets[:1], self._sockets[1:]
        self._limit_s = limit_of(router.timeout_s)
        self._deadlines, self._threads = Deadlines(self._limit_s), QueryThreads()
        self._asking: set[Waiter] = set()
        """The callers of the queries that this process's node has."""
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
            error.outcome_known, error.__cause__ = shared.outcome_known, shared.__cause__
            add_cause(error, self._directory)
        return error.with_traceback(None)

    # Queries

    def query(self, query: bytes) -> bytes:
        """Return the machine's answer."""
        began_s, outcome = time.monotonic(), None
        if node := self.hosting and self.hosting.node:
            self._asking.add(waiter := queue.SimpleQueue[Any]())
            try:
                self._begin(node, query, waiter, waiter.put)
                outcome = waiter.get(timeout=self._limit_s)
            except queue.Empty:
                raise self._own(too_late(self.router.timeout_s, False)) from None
            finally:
                self._asking.discard(waiter)
        elif socket := self._socket_for_query():
            outcome = self._ask_host(socket, query)
        if isinstance(outcome, bytes):
            return outcome
        return self.run(
            self._repeat(query, outcome, began_s), self.router.timeout_s, False, began_s
        )

    async def query_async(self, query: bytes) -> bytes:
        """Do the same without blocking the caller's event loop."""
        began_s, outcome = time.monotonic(), None
        if node := self.hosting and self.hosting.node:
            self._asking.add(waiter := asyncio.get_running_loop().create_future())
            try:
                self._begin(node, query, waiter, lambda one: tell([(waiter, one)]))
                if (outcome := await self._deadlines.wait(waiter)) is None:
                    raise self._own(too_late(self.router.timeout_s, False))
            finally:
                self._asking.discard(waiter)
        elif socket := self._socket_for_query():
            outcome = await self._threads.run(partial(self._ask_host, socket, query))
        if isinstance(outcome, bytes):
            return outcome
        work = self._repeat(query, outcome, began_s)
        return await self.run_async(work, self.router.timeout_s, False, began_s)

    def _begin(self, node: Node, query: bytes, waiter: Waiter, reply: Reply) -> None:
        core_of(node).reads.begin_query(Asked(query, reply, lambda: waiter in self._asking))

    def _socket_for_query(self) -> CommandClient | None:
        # The router sends the first query to each host, because the election has a say in that.
        host = self.hosting and self.hosting.own.host
        return _take(self._for_queries) if host and host is self.router.asked_host else None

    def _ask_host(self, socket: CommandClient, query: bytes) -> bytes | QueryError | None:
        assert self.hosting is not None
        host = self.router.asked_host
        try:
            outcome = send_query(socket, query)
        finally:
            self._put_back(socket, self._for_queries)
        return outcome if self.hosting.own.host is host else None  # a successor may be older

    def _repeat(self, query: bytes, outcome: object, began_s: float) -> Coroutine[Any, Any, bytes]:
        """Return the router's attempts at a query that has no answer, unless that is final."""
        if isinstance(outcome, QueryError):
            raise outcome
        if (spent_s := time.monotonic() - began_s) >= self.router.timeout_s:
            raise self._own(too_late(self.router.timeout_s, False))
        return self.router.query(query, spent_s)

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


def _take(idle: list[CommandClient]) -> CommandClient | None:
    try:
        return idle.pop()  # without a check first: other threads pop too
    except IndexError:
        return None
