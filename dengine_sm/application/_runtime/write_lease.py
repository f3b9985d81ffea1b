"""The write lease of a cluster: queueing for it, renewing it, and ending that of a silent node.

`effects.py` applies the entries that this module appends.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from dengine_sm.application._runtime import effects
from dengine_sm.application._runtime.effects import Progress
from dengine_sm.contract import ApplyResult, EvaluationContext
from dengine_sm.errors import DEngineError

SILENT_S = 1.0
"""Waiters end a write lease that was not renewed for so long."""
RENEW_S = 0.25
LONGEST_S = 30.0
_PASS_S = 0.5
"""How long a node waits for another to run a timer."""


class WriteLease:
    """One node's dealings with the write lease.

    Args:
        context: the evaluator's view of the node.
        append: appends an entry that commits no command.
    """

    def __init__(
        self, context: EvaluationContext, append: Callable[[bytes], Awaitable[ApplyResult]]
    ) -> None:
        self._context, self._node, self._append = context, context.node, append

    def _progress(self) -> Progress:
        progress: Progress = self._context.machine().state.progress
        return progress

    async def acquire(self, is_wanted: bool) -> bool:
        """Wait until this node may write; return whether the others wait for it."""
        while True:
            progress = self._progress()
            if progress.turns[:1] == (self._node,) or not (progress.turns or is_wanted):
                return bool(progress.turns)
            if self._node not in progress.turns:
                await self._append(effects.wait_entry(self._node))
                continue
            # The timeout applies to one lease number, and a renewal starts it again. The entry that
            # ends the lease names that number, so it is void if the renewal reaches the log first.
            try:
                async with asyncio.timeout(SILENT_S):
                    while (latest := self._progress()).turn == progress.turn:
                        await self._context.wait_applied(latest.index + 1)
            except TimeoutError:
                await self._append(effects.end_entry(progress.turn))

    async def renew(self) -> None:
        """Tell the waiting nodes that this one still evaluates."""
        with suppress(DEngineError):  # then its effect may lose, and is evaluated again
            await self._append(effects.wait_entry(self._node))

    async def pass_on(self, base: bytes) -> bool:
        """Leave the due timers to another node; return whether one has committed in time.

        Postponing them instead would starve them, because a busy node always comes first.
        """
        if (progress := self._progress()).turns[:1] == (self._node,):
            await self._append(effects.end_entry(progress.turn))
        with suppress(TimeoutError):
            async with asyncio.timeout(_PASS_S):
                while (latest := self._progress()).base == base:
                    await self._context.wait_applied(latest.index + 1)
        return self._progress().base != base
