"""Keeps the retention in a URL's cache directory equal to the retention in its shared log.

The *retention* is the `history=` setting, which says how much history is kept. Workers store it in
their directory. The log needs a copy, because the cache directory of a URL may be deleted.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress

import attrs

from dengine_sm._base.loop_guard import cancel_all
from dengine_sm._base.ticks import until_tick
from dengine_sm._connect.target import Directory
from dengine_sm.config import HistorySection
from dengine_sm.errors import DEngineError
from dengine_sm.log._abilities import ClusterLog
from dengine_sm.log._records import Retention

_POLL_S = _LAST_TRY_S = 1.0


class SharedRetention:
    """Keeps the history's retention setting equal in a shared log and in its local cache directory.

    During an `async with` block, it polls both places, and copies a change in either to the other.
    """

    def __init__(self, directory: Directory, log: ClusterLog) -> None:
        self._directory = directory
        self._log = log
        self._seen = Retention()
        # `_seen` is the log's retention and `_known` is the cache's, each as of the last copy.
        #
        # If the log has no retention, an earlier primary worker has stopped before it could copy
        # the cache's retention there. `_known` is then empty, so that this worker makes the copy.
        self._known = directory.stored_history() if log.retention.set_ns else HistorySection()
        is_own = self._known == directory.history
        if is_own and 0 < log.retention.set_ns < directory.history_stored_ns():
            # The cache's retention is newer than the log's, perhaps because the log's store was too
            # full for the earlier primary worker to copy it. So it is treated as a new change.
            self._seen = log.retention
            self._known = HistorySection(*log.retention[1:])

    async def __aenter__(self) -> None:
        if not self._log.retention.set_ns and (own_retention := self._directory.history):
            # The retention is stored again, because the cache that had it may have been deleted.
            self._directory.store_history(own_retention)
        await self._pass_on()
        self._polling = asyncio.create_task(self._poll())

    async def __aexit__(self, *exc_info: object) -> None:
        await cancel_all([self._polling])
        with suppress(TimeoutError):
            async with asyncio.timeout(_LAST_TRY_S):
                await self._pass_on()

    async def _poll(self) -> None:
        while True:
            await asyncio.sleep(until_tick(_POLL_S))
            await self._pass_on()

    async def _pass_on(self) -> None:
        directory = self._directory
        stored = directory.stored_history() if directory.has_stored_history() else self._known
        # A deleted cache has no retention, which must not be copied to the log as a change.
        if stored != self._known and directory.has_stored_history():
            # The new time is above that of the log's last known retention, so that this later
            # change wins even if this host's clock is slow.
            new = Retention(max(time.time_ns(), self._seen.set_ns + 1), *attrs.astuple(stored))
            with suppress(DEngineError):  # the next poll tries again
                await self._log.store_retention(new)
                self._seen = new
                self._known = stored
        elif self._log.retention > self._seen:
            self._seen = self._log.retention
            directory.store_history(HistorySection(*self._seen[1:]))
            self._known = directory.stored_history()
