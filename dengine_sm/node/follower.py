"""Follows the log: applies what is committed, and rebuilds or reopens a state that fails."""

from __future__ import annotations

import asyncio
import heapq
import logging
import math
from collections.abc import Callable, Coroutine
from contextlib import aclosing, suppress
from itertools import count
from pathlib import Path
from typing import Any

from dengine_sm.contract import LogId
from dengine_sm.errors import CommitLogError, CorruptionError, DEngineError, StorageError
from dengine_sm.files import has_room, is_full_disk
from dengine_sm.log.contract import Coming, CommitLog, PurgedError, SnapshotMark
from dengine_sm.node.host import MachineHost, StateDamagedError
from dengine_sm.node.proposer import Proposer

_RETRY_S = 1.0

logger = logging.getLogger("dengine_sm.node")


class Follower:
    """Applies the log to the machine of one run of a node.

    Args:
        host: has the machine.
        log: open before `run`.
        proposer: gets the results.
        data_dir: on the disk that may fill up.
        spawn: runs work until the node stops.
    """

    def __init__(
        self,
        host: MachineHost,
        log: CommitLog,
        proposer: Proposer,
        data_dir: Path,
        spawn: Callable[[Coroutine[Any, Any, Any]], object],
    ) -> None:
        self._host, self._log, self._proposer = host, log, proposer
        self._data_dir, self._spawn = data_dir, spawn
        self.applied = LogId.ZERO
        self.times = (0, 0)
        """Of the last entry applied."""
        self.is_stopping = False
        self.at_mark: Callable[[], Coroutine[Any, Any, None]] | None = None
        """Takes a snapshot at a mark of a shared log; marks are passed over without it."""
        self.timer_ms = math.inf
        self.has_earlier_deadline = asyncio.Event()
        """Set when something is due before `timer_ms`."""
        self._waiters: list[tuple[int, int, asyncio.Future[None]]] = []
        self._waiter_numbers = count()
        self._refusal: DEngineError | None = None
        self._damage: CorruptionError | None = None
        self._rebuilt_at = self._reopened_at = -1

    async def run(self) -> None:
        """Apply until the log is closed."""
        while True:
            try:
                return await self._follow()
            except (StateDamagedError, PurgedError) as exc:
                await self._rebuild(exc)
            except StorageError as exc:
                # While the node starts or stops, nobody waits for room.
                if not is_full_disk(exc) or not self._proposer.is_accepting:
                    raise
                await self._reopen(exc)

    async def _follow(self) -> None:
        """Apply what the log yields, until it is closed."""
        host = self._host
        self.applied = host.applied
        is_live = await self._note_progress()
        async with aclosing(self._log.follow(self.applied.index + 1)) as committed:
            async for item in committed:
                if self._damage is not None:
                    raise StateDamagedError(str(self._damage)) from self._damage
                if isinstance(item, Coming):
                    host.prepare(item.entries)
                    continue
                if isinstance(item, SnapshotMark):
                    if self.at_mark is not None:
                        await self.at_mark()
                    continue
                results = await host.apply(item.entries)
                self.applied = item.entries.last_id
                if item.batch is not None:
                    self._proposer.resolve(item.batch, results)
                self.times = item.entries.times[-1]
                if not is_live or self._waiters:
                    is_live = await self._note_progress()
                if is_live and self.next_deadline() < self.timer_ms:
                    self.has_earlier_deadline.set()

    async def _note_progress(self) -> bool:
        """Note progress; return whether the machine that answers reads is the one applied to."""
        was_rebuilding = self._host.is_rebuilding
        if not await self._host.finish_rebuild():
            return False
        if was_rebuilding:
            self._proposer.resume()
        while self._waiters and self._waiters[0][0] <= self.applied.index:
            waiter = heapq.heappop(self._waiters)[2]
            if not waiter.done():
                waiter.set_result(None)
        return True

    async def _rebuild(self, cause: Exception) -> None:
        """Begin a new state beside the present one, which answers reads until then."""
        if self._rebuilt_at == self.applied.index and not isinstance(cause, PurgedError):
            raise cause  # the same entry again: it is not the storage
        self._rebuilt_at = self.applied.index
        self._proposer.pause("the state had to be rebuilt")
        await self._host.rebuild(str(cause), max(self.applied.index, self._log.last_log_id.index))
        self._damage = None

    async def _reopen(self, cause: StorageError) -> None:
        """Refuse commands until the disk has room, and open the state again (CRASH-4)."""
        if self._reopened_at == self.applied.index:
            raise cause  # the same entry again: it is not the room
        self._reopened_at = self.applied.index
        logger.error("commands are refused: %s", cause)
        self._proposer.fail(CommitLogError(f"nothing was committed: {cause}"), "the disk was full")
        while not self.is_stopping:
            await asyncio.sleep(_RETRY_S)
            if has_room(self._data_dir):
                break
        try:
            await self._host.reopen()
        except CorruptionError as exc:
            await self._rebuild(exc)
        if not self.is_stopping:
            logger.info("commands are accepted again")
            self._proposer.accept()

    def on_damage(self, damage: CorruptionError) -> None:
        """Have the state rebuilt; an empty entry wakes the follower."""
        if self._damage is None and not self._host.is_rebuilding:
            self._damage = damage
            self._spawn(self._wake_follower())

    async def _wake_follower(self) -> None:
        with suppress(DEngineError):  # its outcome is unknown: the state is rebuilt first
            await self._proposer.propose(b"")

    async def repair(self, damage: CorruptionError, machine: Any) -> None:
        """Return when a damaged machine was replaced."""
        if self._host.machine is machine:
            self.on_damage(damage)
        while self._host.machine is machine:
            self.require_running()
            await asyncio.sleep(0.01)

    def next_deadline(self) -> float:
        """Return the elapsed time at which something is due next."""
        can = self._host.can
        deadline = can.next_deadline() if can and can.next_deadline else None
        return math.inf if deadline is None else deadline

    def require_running(self) -> None:
        """Raise once the node has stopped or failed."""
        if self._refusal is not None:
            raise self._refusal.with_traceback(None)

    async def wait_applied(self, index: int) -> None:
        """Return when the machine that answers reads has applied an index."""
        self.require_running()
        if self.applied.index < index or self._host.is_rebuilding:
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            heapq.heappush(self._waiters, (index, next(self._waiter_numbers), waiter))
            await waiter

    def fail(self, refusal: DEngineError) -> None:
        """End all waiting, now and later."""
        self._refusal = refusal
        for _, _, waiter in self._waiters:
            if not waiter.done():
                waiter.set_exception(refusal)
        self._waiters.clear()
