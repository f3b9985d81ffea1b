"""What the continuous backup needs from outside: a node, and a clock."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Coroutine, Iterable
from pathlib import Path
from typing import Any, Protocol

from dengine_sm.log.contract import CommitLog
from dengine_sm.snapshots import PublishedSnapshot


class Gate(Protocol):
    """Ends the writing of a node that hands its backup over; the backup's thread uses it."""

    is_closed: bool
    """Once this is set, no further append begins."""
    appends: int
    """How many appends are under way."""
    end_jobs: Callable[[float], Coroutine[Any, Any, None]]
    """Ends the timers and the tasks; running tasks get so many seconds to commit their outcomes."""


class ShippedNode(Protocol):
    """What the shipper needs of a node."""

    @property
    def gate(self) -> Gate | None:
        """None unless the node hands its backup over."""

    @property
    def data_dir(self) -> Path: ...

    @property
    def is_new(self) -> bool:
        """Whether the data directory held nothing at this start."""

    @property
    def log(self) -> CommitLog: ...

    @property
    def heartbeats(self) -> range:
        """The indexes of the latest consecutive entries that only note the time."""

    @property
    def newest_snapshot(self) -> PublishedSnapshot | None: ...

    async def take_snapshot(self) -> PublishedSnapshot: ...

    async def take_last_snapshot(self) -> PublishedSnapshot:
        """Take a snapshot that has the whole log; the gate is closed."""

    def settings(self) -> dict[str, Any]:
        """Return what a node that restores itself from this backup has to know."""

    def kept_count(self, starts: Iterable[tuple[float, int]], *, is_extra: bool = False) -> int:
        """Return how many starts are retained now; more after a restart, which `is_extra`."""


class BackupClock(Protocol):
    """All times and waits of the backup. The node's clock will not do: its users may stop it."""

    def now(self) -> float:
        """Return monotonic seconds."""

    def wall(self) -> float:
        """Return seconds since 1970."""

    def sleep(self, seconds: float, wake: threading.Event) -> None:
        """Block until the time has passed, or the event is set."""

    async def wait(self, seconds: float, future: asyncio.Future[Any]) -> None:
        """Return when the time has passed, or the future is done; never cancel it."""


class RealClock:
    """Implements `BackupClock` with the host's time."""

    def now(self) -> float:
        return time.monotonic()

    def wall(self) -> float:
        return time.time()

    def sleep(self, seconds: float, wake: threading.Event) -> None:
        wake.wait(seconds)

    async def wait(self, seconds: float, future: asyncio.Future[Any]) -> None:
        await asyncio.wait([future], timeout=seconds)
