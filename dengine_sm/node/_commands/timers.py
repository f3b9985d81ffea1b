"""Moves the log's time on when something becomes due and nobody writes."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from dengine_sm._base.clock import LogClock
from dengine_sm.errors import DEngineError
from dengine_sm.node._commands.applier import Applier

_TICKS_AT_ONCE = 8
_LONGEST_GAP_MS = 60_000
_RETRY_S = 1.0

Propose = Callable[[Sequence[bytes]], Awaitable[object]]

logger = logging.getLogger("dengine_sm.node")


async def tick(applier: Applier, propose: Propose) -> None:
    """Propose empty commands until nothing is left that was due at the first."""
    await propose([b""])
    until_ms = applier.times[1]
    while applier.next_deadline() <= until_ms:
        await propose([b""] * _TICKS_AT_ONCE)


async def _heartbeat(applier: Applier, propose: Propose) -> None:
    """Note the time in an entry that a backup need not ship at once."""
    # The index is marked first, because the backup's thread may see the entry before this task.
    index, earlier = applier.applied.index + 1, applier.heartbeats
    applier.heartbeats = range(earlier.start if index - 1 in earlier else index, index + 1)
    is_alone = False
    try:
        await tick(applier, propose)
        is_alone = applier.applied.index == index
    finally:
        if not is_alone:  # a command may have that index
            applier.heartbeats = range(0)


async def run_timer(applier: Applier, propose: Propose, clock: LogClock) -> None:
    """Tick whenever something is due.

    While something has a deadline, the log gets the time at least once a minute: a crash makes
    deadlines late by no more than that.
    """
    while True:
        applier.timer_ms = applier.next_deadline()
        if applier.timer_ms < math.inf:
            applier.timer_ms = min(applier.timer_ms, applier.times[1] + _LONGEST_GAP_MS)
        remaining_s = (applier.timer_ms - clock.elapsed_ms()) / 1000
        if remaining_s <= 0:
            try:
                is_due = applier.next_deadline() <= applier.timer_ms
                await (tick if is_due else _heartbeat)(applier, propose)
            except DEngineError as exc:
                if not applier.is_stopping:
                    logger.warning("what is due waits for the log: %s", exc)
                await asyncio.sleep(_RETRY_S)
            continue
        applier.has_earlier_deadline.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(None if remaining_s == math.inf else remaining_s):
                await applier.has_earlier_deadline.wait()
