"""Takes the queries of a custom state machine from their callers' threads and event loops."""

from __future__ import annotations

import asyncio
import math
import queue
import threading
import time
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, TypeVar

from dengine_sm._adapters.simple.adapter import has_thread
from dengine_sm._adapters.simple.local_query import LocalQueries
from dengine_sm._adapters.simple.thread import current
from dengine_sm._base.concurrency.loop_thread import too_late
from dengine_sm._base.concurrency.overload.shed import LIMIT, is_spared
from dengine_sm._base.concurrency.threads import QueryThreads
from dengine_sm._base.concurrency.waiters import Waiter, tell
from dengine_sm._base.system.signals import raise_interruption
from dengine_sm._connect.calls.command_socket import CommandClient
from dengine_sm._connect.calls.dispatcher import Dispatcher
from dengine_sm._connect.custom.router import CustomRouter
from dengine_sm.errors import ConfigError, DEngineError, NotRunningError, QueryError
from dengine_sm.node._internal import core_of
from dengine_sm.node._reads.reads import Asked

W = TypeVar("W", bound=Waiter)

_FINAL = (bytes, QueryError)


class _Guests:
    """The `Reader` of a custom machine, which only records the local queries that are running.

    It has no storage to open or close, because those queries read the state of the node's machine.
    """

    shared = None
    has_plugin_open = False

    def __init__(self) -> None:
        self.running: dict[object, None] = {}

    def release(self) -> None:
        """Do nothing."""

    close = release


class CustomDispatcher(Dispatcher):
    """Sends a custom machine's queries from the caller's thread to the node or primary worker.

    That direct route skips the connection's background thread. If it gives no answer, the router
    repeats the query in the background thread. With `local_queries=True`, a blocking caller first
    tries to run the query itself.

    Args:
        router: a router that is not started yet.
        max_staleness_s: for how long queries may skip the read barrier after one query has passed
            it. The barrier is the round trip that lets the node catch up with a shared log. A query
            that skips it still sees this connection's earlier calls: either the same node has
            answered them, or a new node has caught up at its start.
        is_serial: whether the machine runs one query at a time, so that a slow query delays others.
    """

    router: CustomRouter

    def __init__(self, router: CustomRouter, max_staleness_s: float, *, is_serial: bool) -> None:
        self._threads = QueryThreads()
        self._asking: set[Waiter] = set()
        """The waiters of the queries that this process's own node has yet to answer."""
        self._max_staleness_s = max_staleness_s
        self._barrier_s = -math.inf
        self._local_queries: tuple[object, LocalQueries | None] = None, None
        """A cache: the machine that the last local query found, and its `LocalQueries`, if any."""
        super().__init__(router, _Guests() if router.has_local_queries else None)
        self._judge = None if is_serial else self.load.parallel

    def query(self, query: bytes) -> bytes:
        """Return the machine's answer to a query, blocking the caller until it arrives."""
        began_s = time.monotonic()
        may_be_stale = 0 <= began_s - self._barrier_s < self._max_staleness_s
        outcome = None if self.local is None else self._query_here(query, may_be_stale, began_s)
        if outcome is None:
            outcome = self.gate.run(
                self._ask, self.router.timeout_s, (query, may_be_stale, began_s), self._judge
            )
        return self._answer_of(outcome, may_be_stale, began_s)

    def _ask(self, asked: tuple[bytes, bool, float], waited_s: float) -> bytes | QueryError:
        """Have the node answer a blocking query, once the overload gate has let the query pass.

        `asked` has the query, whether its answer may be stale, and when the call began. `waited_s`
        is how long the gate has held the query back.
        """
        query, may_be_stale, began_s = asked
        outcome = None
        route: queue.SimpleQueue[Any] | CommandClient | None = self._begin(
            query, may_be_stale, queue.SimpleQueue
        )
        if isinstance(route, CommandClient):
            outcome = self._ask_primary(route, query, may_be_stale, waited_s)
        elif route is not None:
            try:
                left_s = began_s + self._limit_s - time.monotonic()
                outcome = route.get(timeout=left_s if left_s > 0 else 0)
            except queue.Empty:
                raise self._too_late() from None
            finally:
                self._asking.discard(route)

        if not isinstance(outcome, _FINAL):
            work = self._repeat(query, may_be_stale, began_s)
            outcome = self.run(work, self.router.timeout_s, False, began_s)

        return outcome

    async def query_async(self, query: bytes) -> bytes:
        """Return the machine's answer to a query, without blocking the caller's event loop."""
        return await self.gate.run_async(partial(self._ask_async, query), self.router.timeout_s)

    async def _ask_async(self, query: bytes) -> bytes:
        if self._judge and (limit := LIMIT.get()):
            limit.judge = self._judge

        began_s = time.monotonic()
        outcome = None
        may_be_stale = 0 <= began_s - self._barrier_s < self._max_staleness_s
        route = self._begin(query, may_be_stale, asyncio.get_running_loop().create_future)
        if isinstance(route, CommandClient):
            outcome = await self._threads.run(
                partial(self._ask_primary, route, query, may_be_stale),
                must_run=True,  # only `_ask_primary` returns the socket to its pool
            )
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

    def _query_here(
        self, query: bytes, may_be_stale: bool, began_s: float
    ) -> bytes | QueryError | None:
        """Run a query in the caller's thread; return None if the node has to run it instead.

        The result is also None after a failure of the node or an unexpected exception of the
        machine. Sending the query to the node then repairs a damaged state, and reports the error.
        """
        assert self.worker is not None and self.local is not None
        running = self.local.running
        thread = threading.get_ident()
        capabilities = None
        # A thread runs only one call of a machine at a time. So another machine's code runs no
        # local query, and neither does a signal handler that has interrupted a local query.
        if self.worker.own.primary or current.owner is not None or thread in running:
            return None

        try:
            running[thread] = None
            if node := self.worker.node:
                try:
                    capabilities = core_of(node).reads.if_caught_up(may_be_stale)
                except DEngineError:
                    return None

            if capabilities is None:
                work = self.router.catch_up(time.monotonic() - began_s, may_be_stale)
                capabilities = self.run(work, self.router.timeout_s, False, began_s)
            if capabilities is None:
                return None

            cached_capabilities, queries = self._local_queries
            if capabilities is not cached_capabilities:
                queries = (
                    LocalQueries(capabilities.handle_query)
                    if has_thread(capabilities.handle_query)
                    else None
                )
                self._local_queries = capabilities, queries

            if queries is None:
                return None

            try:
                answer = queries.answer(query, began_s + self._limit_s)
            except (Exception, SystemExit, asyncio.CancelledError) as exc:
                raise_interruption(exc)  # a signal handler's exception is not the query's
                if isinstance(exc, ConfigError):
                    raise
                return exc if isinstance(exc, QueryError) else None

            if answer is None:
                raise self._too_late()
            return answer
        finally:
            running.pop(thread, None)

    def _answer_of(self, outcome: bytes | QueryError, may_be_stale: bool, began_s: float) -> bytes:
        """Return a query's answer, or raise its error.

        If the query was linearizable, this also records when it began. Further queries may be stale
        for `max_staleness_s` after that time.
        """
        # No lock is needed. If an older time overwrites a newer one, a later query merely passes a
        # read barrier that it could have skipped.
        if not may_be_stale and began_s > self._barrier_s:
            self._barrier_s = began_s
        if isinstance(outcome, QueryError):
            raise outcome
        return outcome

    def _begin(
        self, query: bytes, may_be_stale: bool, new_waiter: Callable[[], W]
    ) -> W | CommandClient | None:
        """Choose how a query reaches the node, and begin it if this process runs the node.

        Returns:
            If this process runs the node, a waiter that gets the answer; the caller has to remove
            it from `_asking`. If the query may go straight to the primary worker, a socket to that
            worker. Otherwise None, and the caller hands the query to the router.
        """
        if node := self.worker and self.worker.node:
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

        # The first query to each primary worker goes through the router, because the election may
        # then decide that this process takes over.
        primary = self.worker and self.worker.own.primary
        return (
            self.query_sockets.take() if primary and primary is self.router.asked_primary else None
        )

    def _ask_primary(
        self, socket: CommandClient, query: bytes, may_be_stale: bool, waited_s: float = 0.0
    ) -> bytes | QueryError | None:
        result = self._send_query(socket, self.router.asked_primary, query, waited_s, may_be_stale)
        if result is None:
            return None

        value = result.value or b""
        return value if result.succeeded else QueryError(value.decode())

    def _repeat(
        self, query: bytes, may_be_stale: bool, began_s: float
    ) -> Coroutine[Any, Any, bytes]:
        """Return a coroutine in which the router retries a query; raise if no time is left."""
        if (spent_s := time.monotonic() - began_s) >= self.router.timeout_s:
            raise self._too_late()
        return self.router.query(query, spent_s, may_be_stale, is_spared())

    def _too_late(self) -> Exception:
        return self.for_caller(too_late(self.router.timeout_s, False))

    def _has_direct_calls(self) -> bool:
        has_queries = self._asking or (self.local and self.local.running)
        return bool(has_queries) or super()._has_direct_calls()

    def close(self) -> None:
        """Close as a `Dispatcher` does, and end the queries that still wait."""
        try:
            super().close()
        finally:
            tell((waiter, NotRunningError()) for waiter in self._asking.copy())
            self._threads.close()


def _tell(waiter: Waiter, outcome: object) -> None:
    tell([(waiter, outcome)])
