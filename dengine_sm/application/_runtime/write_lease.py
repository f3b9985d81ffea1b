"""The write lease of a cluster: queueing for it, renewing it, and ending that of a silent node.

`effects.py` applies the entries that this module appends. Two of them are sent ahead of need:

    a place          a busy node queues again in the append of its effect, which saves a round trip
    a reservation    a node that has lost its turn while it was silent asks for a longer silence

A node evaluates calls optimistically, and takes the lease only if another effect has committed
first. It renews the lease for up to 30 s, and as long again for each timer. The other nodes revoke
the lease of a node that is silent for one second, unless it has reserved more time. The calls that
a node evaluates together share one log entry, so their `ApplyResult`s have the same index.

A command that holds the GIL keeps its node silent, so its lease is revoked. The node runs the
command again, and first reserves one second plus twice the measured silence, up to 30 s.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

from dengine_sm.application._runtime import effects
from dengine_sm.application._runtime.effects import Effect, Progress
from dengine_sm.contract import ApplyResult, EvaluationContext
from dengine_sm.errors import DEngineError

SILENT_S = 1.0
"""Waiters end a write lease that was not renewed for so long, unless more is reserved."""
RENEW_S = 0.25
LONGEST_S = 30.0
_MOST_SILENT_LOSSES = 3
_PASS_S = 0.5
"""How long a node waits for another to run a timer."""
_BUSY_S = 0.02
"""A node is busy if a call comes so soon after its last commit."""


class Attempts:
    """The evaluations of one batch, and for how long the other nodes heard nothing of each."""

    def __init__(self) -> None:
        self.reserved_s = 0.0
        """The silence that the next evaluation has to reserve."""
        self.took_s = 0.0
        """How long the latest evaluation took, without the wait for the log after it."""
        self._began_s = self._heard_s = self._silent_s = 0.0
        self._losses = 0

    def begin(self) -> None:
        """Note that an evaluation begins."""
        self._began_s = self._heard_s = time.monotonic()
        self._silent_s = 0.0

    def end(self, _: object) -> None:
        """Note that the evaluation has ended; a callback for its future."""
        self.took_s = time.monotonic() - self._began_s

    @property
    def is_log_late(self) -> bool:
        """Whether the evaluation was too short to explain the loss of the lease."""
        return self.took_s < min(self._silent_s / 2, LONGEST_S)

    def note_renewal(self) -> None:
        """Note that this node has renewed its turn, or could have."""
        earlier_s, self._heard_s = self._heard_s, time.monotonic()
        self._silent_s = max(self._silent_s, self._heard_s - earlier_s)

    def note_loss(self, *, may_be_long: bool) -> str:
        """Note that the effect has lost; return why another attempt is futile, if it is."""
        self.note_renewal()
        if self.took_s > LONGEST_S and not may_be_long:
            return f"ran longer than a write lease may last, {LONGEST_S:g} s"
        # The waiters count from the moment that they saw the turn begin, which may be earlier.
        if self._silent_s < SILENT_S / 2:
            return ""
        self._losses += 1
        self.reserved_s = max(self.reserved_s, SILENT_S + 2 * self._silent_s)
        if self._losses < _MOST_SILENT_LOSSES:
            return ""
        return (
            f"lost the write lease {self._losses} times, because the node could not renew it for "
            f"{self._silent_s:.1f} s, as when one call holds the GIL; nodes before 0.5.0 wait only "
            f"{SILENT_S:g} s"
        )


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
        self._last_id, self._committed_s = b"", -math.inf

    def _progress(self) -> Progress:
        progress: Progress = self._context.machine().state.progress
        return progress

    @property
    def is_queued(self) -> bool:
        """Whether this node has a place in the queue; it must use its turn, or release it."""
        return self._node in self._progress().turns

    @property
    def is_taken(self) -> bool:
        """Whether it is another node's turn."""
        return self._progress().turns[:1] not in ((), (self._node,))

    async def acquire(self, is_wanted: bool, reserved_s: float = 0.0) -> bool:
        """Wait until this node may write; return whether the others wait for it.

        Args:
            is_wanted: take the lease even if no node has it.
            reserved_s: for how long the others should wait if this node is silent.
        """
        while True:
            progress = self._progress()
            if self.is_taken:
                await self._wait(progress)
            elif reserved_s:
                entry = effects.reservation_entry(self._node, progress.base, reserved_s)
                if (await self._append(entry)).succeeded and not self.is_taken and self.is_queued:
                    return True
            elif progress.turns or not is_wanted:
                return bool(progress.turns)
            else:
                await self._append(effects.wait_entry(self._node))

    async def _wait(self, progress: Progress) -> None:
        """Queue; or wait until the holder has written, and end its turn if it does not."""
        if self._node not in progress.turns:
            await self._append(effects.wait_entry(self._node))
            return
        # The timeout applies to one lease number, and a renewal starts it again. The entry that
        # ends the lease names that number, so it is void if the renewal reaches the log first.
        try:
            async with asyncio.timeout(max(SILENT_S, min(progress.reserved_s, LONGEST_S))):
                while (latest := self._progress()).turn == progress.turn:
                    await self._context.wait_applied(latest.index + 1)
        except TimeoutError:
            await self._append(effects.end_entry(progress.turn))

    def wants_next_turn(self, effect: Effect, called_s: float) -> bool:
        """Tell whether this node is busy, and another has written since its last commit."""
        return called_s - self._committed_s < _BUSY_S and effect.base != self._last_id

    def note_commit(self, effect: Effect) -> None:
        """Note that the calls of an effect are answered now."""
        self._last_id, self._committed_s = effect.id, time.perf_counter()

    async def append_and_queue(self, entry: bytes) -> ApplyResult:
        """Append an effect, and take a place for the next one in the same record."""
        effect, place = map(self._context.append, (entry, effects.wait_entry(self._node)))
        # The place is awaited too, or the node might get a turn that it does not know of.
        result, _ = await asyncio.gather(effect, place, return_exceptions=True)
        if isinstance(result, BaseException):
            raise result
        return result

    async def renew(self) -> None:
        """Tell the waiting nodes that this one still evaluates."""
        with suppress(DEngineError):  # then its effect may lose, and is evaluated again
            await self._append(effects.wait_entry(self._node))

    async def release(self) -> None:
        """End this node's turn without an effect."""
        if (progress := self._progress()).turns[:1] == (self._node,):
            await self._append(effects.end_entry(progress.turn))

    async def pass_on(self, base: bytes) -> bool:
        """Leave the due timers to another node; return whether one has committed in time.

        Postponing them instead would starve them, because a busy node always comes first.
        """
        await self.release()
        with suppress(TimeoutError):
            async with asyncio.timeout(_PASS_S):
                while (latest := self._progress()).base == base:
                    await self._context.wait_applied(latest.index + 1)
        return self._progress().base != base
