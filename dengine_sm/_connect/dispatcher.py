"""An open connection: its background thread, and its ways to the node."""

from __future__ import annotations

import asyncio
import time
from typing import Any

from dengine_sm._base.codec import encode
from dengine_sm._base.loop_thread import LoopThread, too_late
from dengine_sm._connect.command_socket import CommandClient, CommandSocketError
from dengine_sm._connect.local_reads import LocalReader
from dengine_sm._connect.router import FINISH_S, Router
from dengine_sm.contract import ApplyResult
from dengine_sm.errors import ClientError
from dengine_sm.kv._results import SESSION_UNKNOWN

_LANES = 32
"""Each has a socket and a session; further callers at the same time share the router."""


class Dispatcher(LoopThread):
    """A router with its thread, from opening to closing.

    Args:
        router: not started.
        local: None if the node answers all queries.
    """

    def __init__(self, router: Router, local: LocalReader | None) -> None:
        super().__init__("the connection was closed")
        self.router, self.local = router, local
        path = router.hosting and str(router.hosting.directory.command_socket)
        self._lanes = [CommandClient(path, router.timeout_s) for _ in range(_LANES)] if path else []
        self._idle = [*self._lanes]
        self._is_closing = False
        self.start()
        self.call_soon(router.start)

    def execute(self, fields: list[Any], key: str, suffix: bytes, *, is_task: bool) -> ApplyResult:
        """Do what `Router.execute` does, for a caller that blocks; through a lane if possible."""
        router, began_s = self.router, time.monotonic()
        try:
            lane = self._idle.pop()
        except IndexError:
            lane = None
        try:
            if lane and not (is_task or self._is_closing) and router.is_direct() and lane.connect():
                try:
                    return self._through(lane, fields, key, suffix, began_s)
                except CommandSocketError:
                    pass
            work = router.execute(fields, key, suffix, is_task=is_task)
            return self.run(work, router.timeout_s, True, began_s)
        finally:
            if lane is not None:
                self._idle.append(lane)

    def _through(
        self, lane: CommandClient, fields: list[Any], key: str, suffix: bytes, began_s: float
    ) -> ApplyResult:
        """Raise `CommandSocketError` only if the command has not run."""
        router = self.router
        once: list[Any] = [key] if key else []
        # No connection to this process's own node can break, so it needs no session.
        if not key and not (router.hosting and router.hosting.node):
            lane.session = lane.session or self.run(router.open_session(), router.timeout_s)
            lane.sequence += 1
            once = [lane.session, lane.sequence]
        command = encode([*fields, *once]) + suffix
        try:
            result = lane.send(command)
        except CommandSocketError as exc:
            if exc.is_known:
                raise
            if time.monotonic() - began_s >= router.timeout_s:
                raise too_late(router.timeout_s, True) from None
            return self._resend(command if once else None, began_s, exc)
        if result.value == SESSION_UNKNOWN:  # it was idle for an hour, or others have displaced it
            lane.session = 0
            raise CommandSocketError(is_known=True)
        return result

    def _resend(
        self, command: bytes | None, began_s: float, cause: CommandSocketError
    ) -> ApplyResult:
        reason = "its session has expired" if command else cause.reason
        try:
            if command is not None:
                result = self.run(self.router.resend(command), self.router.timeout_s, True, began_s)
                if result.value != SESSION_UNKNOWN:
                    return result
        except ClientError as exc:
            if not exc.outcome_known:
                raise
            reason = "the connection was closed"
        text = f"{reason}; the command may or may not have run"
        raise ClientError(text, code="UNAVAILABLE", outcome_known=False)

    def _is_busy(self) -> bool:
        return len(self._idle) < len(self._lanes) or bool(self.local and self.local.running)

    def close(self) -> None:
        """Let the calls under way finish; then close the router, and end the thread."""
        self._is_closing, end_s = True, time.monotonic() + FINISH_S
        try:
            while self._is_busy() and time.monotonic() < end_s:
                time.sleep(0.002)
            if self.local is not None:
                self.local.close()
            self.run(self.router.close())
        finally:
            self.stop(asyncio.sleep(0))
            for lane in self._lanes:
                lane.close()
