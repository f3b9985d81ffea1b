"""Interrupts tasks when the node is cut off from its shared log."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from dengine_sm.errors import DEngineError

_POLL_S = 0.2


class CutOffError(DEngineError):
    """The node cannot reach its shared log. Commands that were under way may be committed."""

    def __init__(self, outage: str) -> None:
        super().__init__(outage)
        self.outage = outage
        """Why the node cannot reach its log; the same text as `Node.outage`."""

    def __str__(self) -> str:
        return f"this node is cut off from the log: {self.outage}"


class OutageGuard:
    """Interrupts blocks of code during an outage; one timer polls for it while any block runs.

    Args:
        outage: returns why the log is out of reach, or an empty string.
    """

    def __init__(self, outage: Callable[[], str]) -> None:
        self._outage = outage
        self._reason = ""
        self._guarded: set[asyncio.Timeout] = set()
        self._timer: asyncio.TimerHandle | None = None

    @asynccontextmanager
    async def guard(self) -> AsyncIterator[None]:
        """Raise `CutOffError` if an outage holds on entry, or begins while the block runs."""
        if reason := self._outage():
            self._interrupt(reason)
            raise CutOffError(reason)

        try:
            async with asyncio.timeout(None) as scope:
                self._guarded.add(scope)
                if self._timer is None:
                    self._poll_later()
                try:
                    yield
                finally:
                    self._forget(scope)
        except TimeoutError:
            if not scope.expired():
                raise
            raise CutOffError(self._reason) from None

    def _forget(self, scope: asyncio.Timeout) -> None:
        self._guarded.discard(scope)
        if not self._guarded and self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _poll_later(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(_POLL_S, self._poll)

    def _poll(self) -> None:
        self._poll_later()
        if reason := self._outage():
            self._interrupt(reason)

    def _interrupt(self, reason: str) -> None:
        self._reason = reason
        while self._guarded:
            self._guarded.pop().reschedule(0)
