"""The write lease of a cluster: queueing for it, renewing it, and revoking it from a silent node.

`effects.py` applies the entries that this module appends. A node's *turn* is the time during which
it holds the lease, and a node is *silent* while it does not renew the lease. Two kinds of entry are
sent in advance:

- A busy node queues for the lease again in the append of its effect, which saves a round trip.
- A node that lost the lease because it could not renew in time appends a *reservation*. This asks
  the other nodes to wait longer for its renewals.

A node evaluates calls optimistically, and takes the lease only if another effect has committed
first. It renews the lease for up to 30 s, and as long again for each timer. The other nodes revoke
the lease of a node that is silent for one second, unless it has reserved more time. The calls that
a node evaluates together share one log entry, so their `ApplyResult`s have the same index.

A command that holds the GIL keeps its node silent, so its lease is revoked. The node runs the
command again, and first reserves one second plus twice the measured silence, up to 30 s. A node
with a slow link does the same. But the first time that the log answers a batch far later than
usual, the node assumes an outage, and reserves only for its usual round trip.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress

from dengine_sm.application._runtime import effects
from dengine_sm.application._runtime.effects import Effect, Progress
from dengine_sm.contract import ApplyResult, EvaluationContext
from dengine_sm.errors import DEngineError

SILENT_S = 1.0
"""The seconds without a renewal after which the waiting nodes end a write lease, unless its holder
has reserved more time.
"""
RENEW_S = 0.25
LONGEST_S = 30.0
MIGRATION_SILENCE_S = 10.0
"""How many seconds a node that runs a migration asks the others to wait for a renewal of the lease.

It needs so long because encoding the migration's large effect holds the GIL. The node takes the
lease before the migration, and `LONGEST_S` counts from the migration's last progress.
"""
MIGRATION_ROW_S = 0.0001
"""The seconds for each stored row that are added to the time a migration may go without progress.

Steps such as sorting an index take longer on a larger state, and report no progress.
"""
_MOST_SILENT_LOSSES = 3
_TIMED_APPENDS = 3
_OUTAGE_ROUND_TRIPS = 4
"""A wait for the log that is longer than this many usual round trips may be an outage."""
_PASS_S = 0.5
"""How long a node waits for another node to run a due timer."""
_BUSY_S = 0.02
"""A node counts as busy if a call arrives within this time after its last commit."""


class Attempts:
    """Times the evaluations of one batch, to explain why the node has lost the write lease.

    It measures how long each evaluation took, and the longest time without a renewal of the lease.
    """

    def __init__(self) -> None:
        self.reserved_s = 0.0
        """For how long the next evaluation asks the other nodes to wait without a renewal of the
        write lease; 0 if it needs no reservation.
        """
        self.took_s = 0.0
        """How long the latest evaluation took, without the wait for the log after it."""
        self._began_s = self._heard_s = self._silent_s = 0.0
        self._losses = 0
        self._has_assumed_outage = False

    def begin(self) -> None:
        """Note that an evaluation begins."""
        self._began_s = self._heard_s = time.monotonic()
        self._silent_s = 0.0

    def end(self, _: object) -> None:
        """Note that the evaluation has ended; a callback for its future."""
        self.took_s = time.monotonic() - self._began_s

    @property
    def is_log_late(self) -> bool:
        """Whether the write lease was lost because the log was slow, and not the evaluation.

        That is assumed if the evaluation took less than half of the longest gap between renewals.
        """
        return self.took_s < min(self._silent_s / 2, LONGEST_S)

    def note_renewal(self) -> None:
        """Note a renewal of the write lease, to measure the longest gap between renewals.

        A node without the lease calls this too, whenever it would have had time to renew.
        """
        earlier_s = self._heard_s
        self._heard_s = time.monotonic()
        self._silent_s = max(self._silent_s, self._heard_s - earlier_s)

    def note_loss(self, *, may_be_long: bool, round_trip_s: float) -> str:
        """Note that the effect has lost a conflict; return why a retry is futile, or else "".

        If the node was unable to renew the write lease for long, this also sets `reserved_s` for
        the retry.
        """
        self.note_renewal()
        if self.took_s > LONGEST_S and not may_be_long:
            return f"ran longer than a write lease may last, {LONGEST_S:g} s"
        # A gap between renewals may have cost the lease even if it was only half of `SILENT_S`. The
        # waiting nodes measure from when they saw the turn begin, which may be before the
        # evaluation began.
        if self._silent_s < SILENT_S / 2:
            return ""

        is_unusual = self._silent_s - self.took_s > _OUTAGE_ROUND_TRIPS * round_trip_s
        if self.is_log_late and is_unusual and not self._has_assumed_outage:
            # The first such delay is taken for an outage, so only the usual round trip is reserved.
            # A link that has just failed may fail again, and the other nodes would then wait for
            # the whole of a long reservation. The loss is not counted: if the link has become slow
            # for good, the node still has all its attempts with a full reservation.
            self._has_assumed_outage = True
            self.reserved_s = max(self.reserved_s, SILENT_S + 2 * (self.took_s + round_trip_s))
            return ""

        self._losses += 1
        self.reserved_s = max(self.reserved_s, SILENT_S + 2 * self._silent_s)
        if self._losses < _MOST_SILENT_LOSSES:
            return ""
        return (
            f"lost the write lease {self._losses} times, because the node could not renew it for "
            f"{self._silent_s:.1f} s, as when one call holds the GIL"
        )


class WriteLease:
    """Takes, renews and releases the write lease of a cluster for one node.

    Args:
        context: the evaluator's view of the node.
        append: appends an entry that commits no command.
    """

    def __init__(
        self, context: EvaluationContext, append: Callable[[bytes], Awaitable[ApplyResult]]
    ) -> None:
        self._context = context
        self._node = context.node
        self._append_untimed = append
        self._last_id = b""
        self._committed_s = -math.inf
        self._round_trips_s = deque([0.0], maxlen=_TIMED_APPENDS)

    @property
    def round_trip_s(self) -> float:
        """The usual round trip to the log, in seconds.

        It is the shortest of the lease's latest appends, so that one outage does not raise it.
        """
        return min(self._round_trips_s)

    async def _append(self, entry: bytes) -> ApplyResult:
        began_s = time.monotonic()
        result = await self._append_untimed(entry)
        self._round_trips_s.append(time.monotonic() - began_s)
        return result

    def _progress(self) -> Progress:
        progress: Progress = self._context.machine().state.progress
        return progress

    @property
    def is_queued(self) -> bool:
        """Whether this node holds or awaits the write lease.

        If so, the node has to commit an effect or release the lease when its turn comes.
        """
        return self._node in self._progress().turns

    @property
    def is_taken(self) -> bool:
        """Whether another node holds the write lease."""
        return self._progress().turns[:1] not in ((), (self._node,))

    async def acquire(self, is_wanted: bool, reserved_s: float = 0.0) -> bool:
        """Wait until no other node holds the write lease; return whether this node holds it.

        A node may write without the lease while the lease is free.

        Args:
            is_wanted: whether to take the lease if it is free.
            reserved_s: if not 0, take the lease, and ask the other nodes to wait this long for each
                renewal before they end the lease.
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
        """Queue for the write lease or, if already queued, wait for the holder's turn to change.

        If the holder neither writes nor renews in time, this ends the holder's turn.
        """
        if self._node not in progress.turns:
            await self._append(effects.wait_entry(self._node))
            return

        # The counter `turn` rises with each renewal, which ends this wait. The entry that ends the
        # holder's turn names the counter's old value, so it is void if a renewal reaches the log
        # first.
        try:
            async with asyncio.timeout(max(SILENT_S, min(progress.reserved_s, LONGEST_S))):
                while (latest := self._progress()).turn == progress.turn:
                    await self._context.wait_applied(latest.index + 1)
        except TimeoutError:
            await self._append(effects.end_entry(progress.turn))

    def wants_next_turn(self, effect: Effect, called_s: float) -> bool:
        """Tell whether this node should queue for the write lease again with this effect.

        It should if two things hold. The call, which arrived at `called_s`, followed this node's
        last commit closely. And another node has written since that commit.
        """
        return called_s - self._committed_s < _BUSY_S and effect.base != self._last_id

    def note_commit(self, effect: Effect) -> None:
        """Remember this node's latest committed effect and its time, for `wants_next_turn`."""
        self._committed_s = time.perf_counter()
        self._last_id = effect.id

    async def append_and_queue(self, entry: bytes) -> ApplyResult:
        """Append an effect and, in the same log record, queue for the write lease again."""
        appending, queueing = map(self._context.append, (entry, effects.wait_entry(self._node)))
        # The entry that queues the node is awaited too. Otherwise that entry could be applied
        # later, and the node might get a turn that it does not know of.
        result, _ = await asyncio.gather(appending, queueing, return_exceptions=True)
        if isinstance(result, BaseException):
            raise result
        return result

    async def renew(self) -> None:
        """Renew the write lease, which tells the waiting nodes that this node still evaluates."""
        # A failed renewal is ignored. At worst the effect loses a conflict, and the batch is
        # evaluated again.
        with suppress(DEngineError):
            await self._append(effects.wait_entry(self._node))

    async def release(self) -> None:
        """Give up the write lease without committing an effect, if this node holds it."""
        if (progress := self._progress()).turns[:1] == (self._node,):
            await self._append(effects.end_entry(progress.turn))

    async def pass_on(self, base: bytes) -> bool:
        """Release the write lease and wait briefly, so that another node can run the due timers.

        It returns whether an effect was committed meanwhile; `base` is the id of the last effect
        before the wait. If this node postponed the timers instead, they might never run, because a
        busy node would be the first to reach them each time.
        """
        await self.release()
        with suppress(TimeoutError):
            async with asyncio.timeout(_PASS_S):
                while (latest := self._progress()).base == base:
                    await self._context.wait_applied(latest.index + 1)
        return self._progress().base != base
