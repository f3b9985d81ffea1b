"""Keeps the retention that a data directory stores equal to the retention in its shared log.

The log needs a copy for the other hosts, and because the cache directory of a URL may be deleted.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from dengine_sm._base.concurrency.ticks import until_tick
from dengine_sm.config import HistorySection
from dengine_sm.errors import DEngineError
from dengine_sm.log._records import Retention
from dengine_sm.log._stored_retention import StoredRetention

if TYPE_CHECKING:
    from dengine_sm.log.shared import SharedLog

_POLL_S = _LAST_TRY_S = 1.0


class SharedRetention:
    """Copies a change of the retention in a directory to its shared log, and the other way round.

    Args:
        stored: the directory's retention.
        declared: the retention that this process was given, if any.
        log: is open, and this node has caught up with it.
    """

    def __init__(
        self, stored: StoredRetention, declared: HistorySection | None, log: SharedLog
    ) -> None:
        self._stored = stored
        self._declared = declared
        self._log = log
        self._seen = Retention()
        # `_seen` is the log's retention and `_known` is the directory's, each as of the last copy.
        #
        # If the log has no retention, an earlier node has stopped before it could copy the
        # directory's retention there. `_known` is then empty, so that this node makes the copy.
        self._known = stored.read() if log.retention.set_ns else HistorySection()
        if self._known == declared and 0 < log.retention.set_ns < stored.written_ns():
            # The directory's retention is newer than the log's, perhaps because the log's store was
            # too full for the earlier node to copy it. So it is treated as a new change.
            self._seen = log.retention
            self._known = HistorySection(*log.retention[1:])

    async def begin(self) -> None:
        """Make the first copy."""
        if not self._log.retention.set_ns and self._declared is not None:
            # The retention is stored again, because the cache that had it may have been deleted.
            self._stored.write(self._declared)
        await self.pass_on()

    async def poll(self) -> None:
        """Copy each later change, until cancelled."""
        while True:
            await asyncio.sleep(until_tick(_POLL_S))
            await self.pass_on()

    async def finish(self) -> None:
        """Copy a change that `poll` has not seen yet, unless that takes long."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_LAST_TRY_S):
                await self.pass_on()

    async def pass_on(self) -> None:
        """Copy the retention from the place where it has changed, if any."""
        stored = self._stored
        retention = stored.read() if stored.exists() else self._known
        # A deleted cache has no retention, which must not be copied to the log as a change.
        if retention != self._known and stored.exists():
            # The new time is above that of the log's last known retention, so that this later
            # change wins even if this host's clock is slow.
            new = Retention(max(time.time_ns(), self._seen.set_ns + 1), *retention.limits)
            with suppress(DEngineError):  # the next poll tries again
                await self._log.store_retention(new)
                self._seen = new
                self._known = retention
        elif self._log.retention > self._seen:
            self._seen = self._log.retention
            stored.write(HistorySection(*self._seen[1:]))
            self._known = stored.read()
