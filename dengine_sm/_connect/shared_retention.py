"""Keeps the retention in a cache equal to that in its log, which outlives the cache."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress

import attrs

from dengine_sm._connect.target import Directory
from dengine_sm.config import HistorySection
from dengine_sm.errors import DEngineError
from dengine_sm.log._optional import SupportsStoredRetention
from dengine_sm.log._records import Retention

_POLL_S = 0.2


async def share_retention(directory: Directory, log: SupportsStoredRetention) -> None:
    """Pass on each change, whether a process of this computer or another node has made it."""
    seen, known = Retention(), directory.stored_history()
    while True:
        # A cache that was deleted has no retention, but nobody has asked for that.
        if (stored := directory.stored_history()) != known and directory.has_stored_history():
            # The later change wins also if this computer's clock is behind.
            new = Retention(max(time.time_ns(), seen.set_ns + 1), *attrs.astuple(stored))
            with suppress(DEngineError):  # the next round repeats it
                await log.store_retention(new)
                seen, known = new, stored
        elif log.retention > seen:
            seen = log.retention
            directory.store_history(HistorySection(*seen[1:]))
            known = directory.stored_history()
        elif not seen.set_ns and stored == known != HistorySection():
            known = HistorySection()  # an earlier host has stopped before it could pass this on
            continue
        await asyncio.sleep(_POLL_S)
