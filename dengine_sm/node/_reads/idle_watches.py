"""Lets the watched queries of a node's `Machine` sleep until a row that they have read changes."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import cast

from dengine_sm._adapters.capabilities import Capabilities, SupportsReadSets
from dengine_sm._base.concurrency.loop_guard import settle
from dengine_sm._base.watched_rows import ReadSet, WatchedRows, can_wait_for
from dengine_sm.contract import ReadConsistency
from dengine_sm.errors import DEngineError
from dengine_sm.node._commands.progress import Progress
from dengine_sm.node._reads.reads import Reads


class IdleWatches:
    """The watches of a running node that wait for their rows to change; for the event loop only."""

    def __init__(self, reads: Reads, progress: Progress) -> None:
        self._reads = reads
        self._progress = progress
        self._rows: WatchedRows[asyncio.Future[None]] = WatchedRows()
        self._index = 0
        """The log index after which the next commit leads to a check."""
        self._is_check_due = False
        self._following: asyncio.Task[None] | None = None
        self._checking: asyncio.Task[None] | None = None

    async def next_change(self, read: ReadSet, index: int) -> None:
        """Return when a query should run again.

        Args:
            read: the rows that the query has read.
            index: the log index that was applied before the query ran.
        """
        if not can_wait_for(read):
            await self._progress.wait_applied(index + 1)
            return

        self._progress.require_running()
        changed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._rows.add(changed, read)
        try:
            if self._following is None or self._following.done():
                self._index = index
                self._following = asyncio.create_task(self._follow())
            elif index != self._index:  # the check of a commit may have come too early for it
                self._request_check()

            await changed
        finally:
            self._rows.remove(changed)

    async def _follow(self) -> None:
        """Request a check after each commit, for as long as any watch waits.

        This task is never cancelled, because that would leave the future of its `wait_applied` in
        `Progress.waiters`.
        """
        try:
            while self._rows.waiting:
                await self._progress.wait_applied(self._index + 1)
                self._index = self._progress.applied.index
                self._request_check()
        except DEngineError as exc:
            settle(self._rows.waiting, exc)
            if self._checking is not None:
                self._checking.cancel()

    def _request_check(self) -> None:
        self._is_check_due = True
        if self._checking is None or self._checking.done():
            self._checking = asyncio.create_task(self._check())

    async def _check(self) -> None:
        while self._is_check_due:
            self._is_check_due = False
            changed = None
            with suppress(Exception):
                changed = await self._reads.run(ReadConsistency.EVENTUAL, self._changed)

            # After an error, all watches are woken, and each gets the error from its own query.
            settle(self._rows.waiting if changed is None else changed, None)

    def _changed(self, can: Capabilities) -> list[asyncio.Future[None]]:
        machine = cast("SupportsReadSets", can.operations)
        return machine.changed_watches(self._rows)
