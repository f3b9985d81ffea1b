"""Chooses the transport for each blocking call of a `Machine`."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from dengine_sm._base.codec import encode
from dengine_sm._base.loop_thread import too_late
from dengine_sm._connect.command_socket import CommandClient
from dengine_sm._connect.dispatcher import Dispatcher
from dengine_sm._connect.fingerprint import CodeFingerprint
from dengine_sm._connect.router import FINISH_S, failure
from dengine_sm._connect.unreachable_log import add_cause
from dengine_sm.application._hosted.connect.local_reads import LocalReader
from dengine_sm.application._hosted.connect.router import Decode, MachineRouter
from dengine_sm.client._client import send_keyed
from dengine_sm.contract import ApplyResult
from dengine_sm.errors import ClientError, ProposalOutcomeUnknown
from dengine_sm.node._session import awaits_deploy

_SOCKETS = 32
"""So many commands, and as many queries, use the command socket at a time; others the router."""


class MachineDispatcher(Dispatcher):
    """Sends blocking calls past the background thread where it can."""

    router: MachineRouter

    def __init__(self, router: MachineRouter, local: LocalReader | None) -> None:
        path = router.hosting and str(router.hosting.directory.command_socket)
        self._sockets = [CommandClient(path, router.timeout_s) for _ in range(2 * _SOCKETS) if path]
        # The host answers sooner on a connection that carries only queries.
        self._idle, self._idle_for_queries = self._sockets[:_SOCKETS], self._sockets[_SOCKETS:]
        self._is_closing = False
        self._takes_queries: tuple[CodeFingerprint | None, bool] = None, False
        """The host that got the last query, and whether queries to it use the command socket."""
        super().__init__(router, local)

    def execute(self, fields: list[Any], key: str, suffix: bytes, is_task: bool) -> ApplyResult:
        """Do what `MachineRouter.execute` does, for a caller that blocks."""
        router, began_s = self.router, time.monotonic()
        try:
            socket = self._idle.pop()
        except IndexError:
            socket = None
        try:
            if socket and not (is_task or self._is_closing) and router.is_direct():
                result = self._try_socket(socket, fields, key, suffix, began_s)
                if result is not None and not awaits_deploy(result):
                    return result
            work = router.execute(fields, key, suffix, is_task)
            return self.run(work, router.timeout_s, True, began_s)
        except ClientError as exc:  # also of the command socket
            add_cause(exc, self._directory)
            raise
        finally:
            if socket is not None:
                self._idle.append(socket)

    def query(self, query: bytes, decode: Decode, schema_error: Exception | None) -> ApplyResult:
        """Do what `MachineRouter.query` does, for a caller that blocks."""
        router, began_s = self.router, time.monotonic()
        if schema_error is None and (result := self._try_query(query)) is not None:
            return result
        if (spent_s := time.monotonic() - began_s) >= router.timeout_s:
            add_cause(error := too_late(router.timeout_s, False), self._directory)
            raise error
        work = router.query(query, decode, schema_error, spent_s)
        return self.run(work, router.timeout_s, False, began_s)

    def _try_query(self, query: bytes) -> ApplyResult | None:
        """Ask a host with the same code over the command socket; None leaves it to the router."""
        hosting = self.hosting
        # The router sends the first query, because it tells the election that there are any.
        if hosting is None or not hosting.forwards_queries or self._is_closing:
            return None
        own, (known, takes_queries) = hosting.own, self._takes_queries
        if (host := own.host) is not known:
            takes_queries = host is not None and not own.has_other_code
            self._takes_queries = host, takes_queries
        if not takes_queries:
            return None
        try:
            socket = self._idle_for_queries.pop()
        except IndexError:
            return None
        try:
            result = socket.send(query, is_query=True)
        except ProposalOutcomeUnknown as exc:
            if not isinstance(exc.__cause__, TimeoutError):  # it has stopped, or is of 0.4.0
                self._takes_queries = host, False
            return None
        finally:
            if self._is_closing:  # `close` may have given up waiting for this socket
                socket.close()
            self._idle_for_queries.append(socket)
        return result if hosting.own.host is host else None  # a successor may have other code

    def _try_socket(
        self, socket: CommandClient, fields: list[Any], key: str, suffix: bytes, began_s: float
    ) -> ApplyResult | None:
        """Run a command over the command socket; return None if it has certainly not run."""
        # A connection to this process's own node cannot break, so it needs no session.
        if not (key or (self.hosting and self.hosting.node)):
            return self.router.sessions.execute_blocking(
                lambda *session: encode([*fields, *session]) + suffix,
                socket.send,
                partial(self._resend, began_s),
            )
        command = encode([*fields, key] if key else fields) + suffix
        try:
            return socket.send(command)
        except ProposalOutcomeUnknown as exc:
            if key:
                return self._resend(began_s, partial(send_keyed, self.router.client, command))
            self._require_time(began_s)
            raise failure(str(exc), "UNAVAILABLE", is_known=False) from exc

    def _resend(self, began_s: float, send: Callable[[], Awaitable[ApplyResult]]) -> ApplyResult:
        """Have the router send a command again whose answer was lost."""
        self._require_time(began_s)
        try:
            return self.run(self.router.resend(send), self.router.timeout_s, True, began_s)
        except ClientError as exc:
            if exc.outcome_known:  # the thread has stopped, and knows nothing of the first attempt
                raise failure("the connection was closed", "UNAVAILABLE", is_known=False) from exc
            raise

    def _require_time(self, began_s: float) -> None:
        if time.monotonic() - began_s >= self.router.timeout_s:
            raise too_late(self.router.timeout_s, True) from None

    def _is_busy(self) -> bool:
        idle = len(self._idle) + len(self._idle_for_queries)
        return idle < len(self._sockets) or bool(self.local and self.local.running)

    def _finish_direct_calls(self) -> None:
        self._is_closing, end_s = True, time.monotonic() + FINISH_S
        self.call_soon(self.router.prepare_close)
        while self._is_busy() and time.monotonic() < end_s:
            time.sleep(0.002)
        if self.local is not None:
            self.local.close()

    def close(self) -> None:
        """Close as a `Dispatcher` does, and disconnect."""
        try:
            super().close()
        finally:
            for socket in self._sockets:
                socket.interrupt_query()
                socket.close()
