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
    """Lets the backup's thread stop a node's writes when another instance takes over."""

    is_closed: bool
    """Whether the node refuses writes. Once this is set, no further append to the log begins."""
    appends: int
    """How many appends to the log are under way."""
    end_jobs: Callable[[float], Coroutine[Any, Any, None]]
    """Ends the node's timers and tasks. Its argument is the number of seconds that running tasks
    get to commit their outcomes.
    """


class ShippedNode(Protocol):
    """The parts of a node that its continuous backup uses."""

    @property
    def gate(self) -> Gate | None:
        """Stops the node's writes when another node takes over; None without `auto_restore`."""

    @property
    def data_dir(self) -> Path: ...

    @property
    def is_new(self) -> bool:
        """Whether the data directory held nothing at this start."""

    @property
    def log(self) -> CommitLog: ...

    @property
    def heartbeats(self) -> range:
        """The log indexes of the latest consecutive heartbeats: entries with only a time."""

    @property
    def applied_index(self) -> int:
        """The last log index that the node has applied; it has acknowledged no later entry."""

    def answer_notes(self, first: int, last: int) -> bytes:
        """Return the stored checksums of a custom machine's answers to `[first, last]`."""

    @property
    def newest_snapshot(self) -> PublishedSnapshot | None: ...

    async def take_snapshot(self) -> PublishedSnapshot: ...

    async def take_last_snapshot(self) -> PublishedSnapshot:
        """Take a snapshot at the end of the log, after the node has stopped accepting writes."""

    def settings(self) -> dict[str, Any]:
        """Return the settings that a node needs when it restores itself from this backup."""

    def inherit_settings(self, settings: dict[str, Any]) -> None:
        """Keep the retention of the backup's previous writer, unless this node has its own."""

    def kept_count(self, starts: Iterable[tuple[float, int]], *, is_extra: bool = False) -> int:
        """Return how many snapshots the backup retains.

        `starts` has the age in seconds and the cumulative size of each snapshot, newest first; see
        `expiry.KeptCount`.

        `is_extra` says that the newest snapshot was taken only because a node stopped. The default
        retention then keeps more snapshots, so that frequent restarts do not shorten the history.
        """


class BackupClock(Protocol):
    """The source of all times and waits of the backup.

    The backup does not use the node's clock, because users may replace that with a manual clock.
    """

    def now(self) -> float:
        """Return monotonic seconds."""

    def wall(self) -> float:
        """Return seconds since 1970."""

    def sleep(self, seconds: float, wake: threading.Event) -> None:
        """Block until the time has passed, or the event is set."""

    async def wait(self, seconds: float, future: asyncio.Future[Any]) -> None:
        """Return when the time has passed or the future is done, without cancelling the future."""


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
