"""The callers' half of an open connection: it hands their calls to the background thread."""

from __future__ import annotations

import asyncio
import queue
import time
from contextlib import suppress
from typing import Any, Protocol

from dengine_sm._base.concurrency.loop_thread import LoopThread, limit_of, too_late
from dengine_sm._base.concurrency.overload.gate import Gate
from dengine_sm._base.concurrency.unfrozen_time import unfrozen_s
from dengine_sm._base.concurrency.waiters import Deadlines
from dengine_sm._connect.calls.call import Call
from dengine_sm._connect.calls.command_socket import CommandClient, SocketPool
from dengine_sm._connect.calls.node_load import NodeLoad
from dengine_sm._connect.calls.router import FINISH_S, Router
from dengine_sm._connect.calls.unreachable_log import add_cause
from dengine_sm._connect.election.fingerprint import CodeFingerprint
from dengine_sm.contract import ApplyResult
from dengine_sm.errors import ClientError, ProposalOutcomeUnknown

_INTERRUPTED_S = 3.0
_REACH_S = 3.0
"""How long `wait_for_calls` goes on waiting once the node that `serve()` starts is running. That is
enough for a pending call to reach the node, unless the call waits for a deploy.
"""
_POLL_S = 0.002
"""How often a closing connection checks whether the calls under way have ended. It polls, because
signalling an event would slow down every call.
"""
_QUERY_SOCKETS = 32
"""The most sockets on which callers send queries straight to the primary worker at the same time.
Any further query goes through the connection's background thread.
"""


class Reader(Protocol):
    """An object that answers queries in the caller's process, without asking the node.

    This protocol has only the members that a connection needs when it closes or its process forks.
    """

    running: dict[object, None]
    """The queries that are running now, as a set. A blocking query is represented by the id of its
    thread, and an async query by a unique object.
    """

    @property
    def shared(self) -> object:
        """The primary worker's database, if this reader has opened it read-only; otherwise None."""

    @property
    def has_plugin_open(self) -> bool:
        """Whether this reader has a backend's database open, such as RocksDB.

        A child process that is forked meanwhile cannot open that database again.
        """

    def release(self) -> None:
        """Close the storage; the next query opens it again."""

    def close(self) -> None:
        """Close the storage for good, and end the watches."""


class Dispatcher(LoopThread):
    """Passes the calls of one connection from the callers' threads to a background thread.

    In that thread, a `Router` sends them to the node, wherever the node runs. A subclass adds the
    queries for its kind of machine.

    Args:
        router: a router that is not started yet.
        local: runs queries in the caller's thread; None if the node answers all queries.
    """

    def __init__(self, router: Router, local: Reader | None) -> None:
        super().__init__("the connection was closed")
        self.router = router
        self.worker = router.worker
        self.local = local
        self._directory = self.worker.directory if self.worker else None
        self._queue = router.queue
        self._limit_s = limit_of(router.timeout_s)
        self._deadlines = Deadlines(self._limit_s)
        self.running_series: set[object] = set()
        """The `Series` of each call of `execute_many` that has not returned yet."""

        # Queries get sockets of their own, because the primary worker answers sooner on a
        # connection that carries no commands.
        path = router.queue.sender.socket_path
        self._sender = router.queue.sender
        self._command_socket = SocketPool(path, router.timeout_s, self._sender.direct_sockets)
        self.query_sockets = SocketPool(path, router.timeout_s, _QUERY_SOCKETS)

        self.gate = Gate(self._queue.shed.add, self._sender.is_outage)
        """Every query with a time limit passes this gate, which limits queries in an overload."""
        self.load = NodeLoad(router, self)

        self.start()
        self.call_soon(router.start)

    # Calls

    def execute(self, call: Call) -> ApplyResult:
        """Commit a command at most once, and block until it has a result."""
        primary = self.worker.own.primary if self.worker else None
        outcome = None
        is_direct = primary and self._sender.may_send_directly(primary)
        may_skip_queue = is_direct and (self._sender.direct_sockets > 1 or self._queue.is_idle)
        if may_skip_queue and (socket := self._command_socket.take()):
            try:
                outcome = self._queue.send_directly(call, socket)
            finally:
                self._command_socket.put_back(socket)

        if outcome is None:
            call.waiter = waiter = queue.SimpleQueue[Any]()
            try:
                self._queue.add(call)
                left_s = call.began_s + self._limit_s - time.monotonic()
                outcome = waiter.get(timeout=max(0, left_s))
            except queue.Empty:
                pass
            except KeyboardInterrupt:
                self.note_interrupt()
                raise
            finally:
                if outcome is None:
                    self._queue.abandon(call)
                elif call.sending:
                    call.sending.discard(call)

        if isinstance(outcome, ApplyResult):
            return outcome

        raise self.for_caller(outcome or too_late(self.router.timeout_s, call.may_have_run))

    async def execute_async(self, call: Call) -> ApplyResult:
        """Commit a command at most once, without blocking the caller's event loop."""
        call.waiter = waiter = asyncio.get_running_loop().create_future()
        outcome = None
        try:
            self._queue.add(call)
            outcome = await self._deadlines.wait(waiter)
        except asyncio.CancelledError:
            self.note_interrupt()
            raise
        finally:
            if outcome is None:
                self._queue.abandon(call)
            elif call.sending:
                call.sending.discard(call)

        if isinstance(outcome, ApplyResult):
            return outcome

        raise self.for_caller(outcome or too_late(self.router.timeout_s, call.may_have_run))

    def _send_query(
        self,
        socket: CommandClient,
        primary: CodeFingerprint | None,
        query: bytes,
        waited_s: float,
        may_be_stale: bool = False,
    ) -> ApplyResult | None:
        """Ask the primary worker on a socket from `query_sockets`, and put that socket back.

        Return None if the router has to repeat the query.
        """
        assert self.worker is not None
        try:
            left_s = self.router.timeout_s - waited_s
            result = socket.send(query, left_s, is_query=True, may_be_stale=may_be_stale)
        except ProposalOutcomeUnknown:
            return None
        finally:
            self.query_sockets.put_back(socket)

        # If the primary worker has changed meanwhile, other code may have answered.
        return result if self.worker.own.primary is primary else None

    async def wait_in_time(self, future: asyncio.Future[Any]) -> Any:
        """Return the result of a future; None if the time limit of a call passes first."""
        return await self._deadlines.wait(future)

    def for_caller(self, error: Exception) -> Exception:
        """Prepare an error for one caller to raise.

        A `ClientError` is copied, because all calls of a batch may have got the same object.
        """
        if type(error) is ClientError:
            original = error
            error = ClientError(str(error), code=error.code)
            error.is_lasting = original.is_lasting
            error.outcome_known = original.outcome_known
            error.__cause__ = original.__cause__
            add_cause(error, self._directory)
        return error.with_traceback(None)

    def note_failure(self, error: BaseException) -> None:
        """Handle an error just before it is raised to the caller of a connection.

        If the shared log is unreachable, that cause is added to the message. Ctrl-C or a
        cancellation is passed on to `note_interrupt`.
        """
        add_cause(error, self._directory)
        if isinstance(error, KeyboardInterrupt | asyncio.CancelledError):
            self.note_interrupt()

    def note_interrupt(self) -> None:
        """Note that a caller was interrupted, as by Ctrl-C, if this process is starting its node.

        `close` then waits only briefly for that start to end.
        """
        worker = self.worker
        # The first attempt imports the machine and runs its trial before the node starts.
        if worker is not None and (worker.own.is_starting or not worker.has_looked.is_set()):
            worker.is_start_interrupted = True

    # Closing

    def finish_tasks(self) -> None:
        """Wait for the running tasks of this process's node, while they can still make calls.

        This is called before a close. It does not wait if Ctrl-C has interrupted the node's start.
        """
        if self.router.election is not None and self.is_alive() and not self._patience_s():
            with suppress(ClientError):  # another thread has closed the connection
                self.run(self.router.election.finish_tasks())

    def wait_for_calls(self, successor: Dispatcher) -> None:
        """Wait for the calls under way, before `serve()` replaces this dispatcher by `successor`.

        Those calls may be waiting for the node that `successor` starts. The wait is limited, and
        ends early if that start fails.
        """
        end_s = unfrozen_s() + self._limit_s
        worker = successor.worker
        while self.awaited or self.router.has_calls or self._has_direct_calls():
            is_over = unfrozen_s() > end_s or not successor.is_alive()
            if is_over or worker is None or worker.own.failure:
                return
            if worker.node or worker.own.primary:
                end_s = min(end_s, unfrozen_s() + _REACH_S)
            time.sleep(_POLL_S)

    def close(self) -> None:
        """Let the calls under way finish; then close the router, and end the thread."""
        try:
            self._finish_direct_calls()
        finally:
            try:
                self.stop_after(self.router.close(), self._patience_s())
            finally:
                self._command_socket.close()
                self.query_sockets.close()

    def _patience_s(self) -> float | None:
        """Return how long a close waits for the background thread; None means without a limit.

        There is a limit only after Ctrl-C during the node's start. Nothing can interrupt a
        machine's `load`, so that start is left to end in the background.
        """
        if (worker := self.worker) is None or worker.node or worker.other_primary:
            return None
        return _INTERRUPTED_S if worker.is_start_interrupted else None

    def _finish_direct_calls(self) -> None:
        end_s = unfrozen_s() + FINISH_S
        while self._has_direct_calls() and unfrozen_s() < end_s:
            time.sleep(_POLL_S)

    def _has_direct_calls(self) -> bool:
        """Tell whether any call is under way that the background thread does not know about.

        `close` has to wait for such calls separately. They are the calls that use a socket to the
        primary worker from the caller's thread, each running `execute_many`, and the queries that
        an overload holds back at `gate`.
        """
        is_sending = self._command_socket.is_in_use or self.query_sockets.is_in_use
        return is_sending or bool(self.running_series or self.gate.waiting)
