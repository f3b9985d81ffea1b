"""Time for log entries: wall time for people, elapsed time for everything that expires.

Wall clocks jump, but the time of a log must not. Elapsed time follows the host's boot clock, and
stands still while no node runs. So setting the wall clock neither expires a key early nor keeps a
key for too long.
"""

from __future__ import annotations

import logging
import time
from contextvars import ContextVar
from datetime import timedelta
from typing import Protocol

from dengine_sm._base.boot_time import boot_time_ns

PRESENT = ContextVar("present", default=(0, 0))
"""The wall-clock time and the log's elapsed time, in milliseconds, when the running query began."""
JUMP_MS = 60_000
"""A change of the wall clock by more than this counts as a jump. A smaller change is taken for skew
or a correction of drift.
"""
_CONFIRMED_MS = 50
"""A node's clock counts as right if it is at most this far ahead of a shared log's entries."""
_STANDS_STILL = (
    "the wall clock is %s behind the time of an earlier entry: a clock was ahead, or this one is "
    "wrong. That time never decreases, so entry.time_ms stands still until this clock reaches it. "
    "Synchronize the clocks of all hosts, and measure durations with entry.elapsed_ms, which runs "
    "on. In a Machine, self.now and timers follow the wall clock"
)

logger = logging.getLogger("dengine_sm.node")


class Clock(Protocol):
    """Where a node reads the time."""

    def wall_ms(self) -> int:
        """Return milliseconds since 1970; may jump."""
        ...

    def boot_ms(self) -> int:
        """Return milliseconds that only go forward, at the rate of real time."""
        ...


class SystemClock:
    """The wall clock and the boot clock of this host."""

    def wall_ms(self) -> int:
        """Return the wall-clock time."""
        return time.time_ns() // 1_000_000

    def boot_ms(self) -> int:
        """Return the time since boot, with time asleep where the system counts it."""
        return boot_time_ns() // 1_000_000


class ManualClock:
    """A clock for tests that moves only by `advance`.

        clock = ManualClock()
        async with NodeBuilder(config).clock(clock).build() as node:
            clock.advance(60)
            await node.tick()

    On a shared log, this clock reaches `call_at` and periodic commands, but not `call_later`, TTLs
    or the back-off of tasks.
    """

    def __init__(self, wall_ms: int = 1_700_000_000_000) -> None:
        self._wall_ms = wall_ms
        self._boot_ms = 0

    def wall_ms(self) -> int:
        """Return the wall-clock time."""
        return self._wall_ms

    def boot_ms(self) -> int:
        """Return the time that has passed."""
        return self._boot_ms

    def advance(self, seconds: float) -> None:
        """Let time pass. `Node.tick` then applies what has become due."""
        self._boot_ms += round(seconds * 1000)
        self._wall_ms += round(seconds * 1000)

    def set_wall(self, wall_ms: int) -> None:
        """Set the wall clock, as an administrator or NTP does; no time passes."""
        self._wall_ms = wall_ms


class LogClock:
    """Gives the times for the new entries of a log, which are never before an earlier entry's."""

    def __init__(self, source: Clock) -> None:
        self._source = source
        self._wall_ms = 0
        self._has_warned = False
        """Whether a warning has been logged since the wall clock last fell behind the entries."""
        self._elapsed_at_boot_ms = -source.boot_ms()
        """The log's elapsed time minus the host's boot clock. Setting this clock changes it."""
        self._shown_at_boot_ms = self._elapsed_at_boot_ms
        """Like `_elapsed_at_boot_ms`, but derived from the times of entries, not from `follow`."""
        self._reached_ms = 0
        """The latest elapsed time that commands on another node may have seen already.

        `margin_ms` is capped, so that `elapsed_ms` minus the margin is never before this time.
        """
        self._wall_at_boot_ms = source.wall_ms() - source.boot_ms()

    def observe(self, time_ms: int, elapsed_ms: int, *, has_paused: bool = False) -> None:
        """Note the times of an entry, so that no later entry gets earlier times.

        `has_paused` says that a shared log's elapsed time may have stood still before this entry,
        as in an outage. `margin_ms` then measures from this entry, even if an earlier entry
        suggests a later time.
        """
        self._wall_ms = max(self._wall_ms, time_ms)
        at_boot_ms = elapsed_ms - self._source.boot_ms()
        if has_paused or at_boot_ms > self._shown_at_boot_ms:
            self._shown_at_boot_ms = at_boot_ms
        self._elapsed_at_boot_ms = max(self._elapsed_at_boot_ms, at_boot_ms)

    def follow(self, elapsed_ms: int) -> None:
        """Advance the elapsed time to `elapsed_ms`, a reading of another node's clock, if behind.

        Unlike a time from `observe`, no entry has confirmed this time yet.
        """
        self._elapsed_at_boot_ms += max(0, elapsed_ms - self.elapsed_ms())

    def note_cut(self, stamped_ms: int, elapsed_ms: int) -> None:
        """Note that a shared log has given an entry an earlier time than its writer had proposed.

        The writing node had proposed `stamped_ms`, and the entry has got `elapsed_ms`. If the two
        are close, the writer's clock counts as right. This clock then advances to at least
        `stamped_ms`, because a timer that was due on the writer has to be due on this node too.
        """
        # A proposed time that is further ahead is ignored. If all nodes took it over, their clocks
        # would stay ahead of the log.
        if stamped_ms - elapsed_ms <= _CONFIRMED_MS:
            self._reached_ms = max(self._reached_ms, stamped_ms)
        self.follow(self._reached_ms)

    def set_back(self, elapsed_ms: int) -> None:
        """Set this clock's elapsed time back to `elapsed_ms`, if the clock is ahead of that.

        A shared log calls this when an entry gets an earlier time than this clock had proposed.
        """
        self._elapsed_at_boot_ms -= max(0, self.elapsed_ms() - elapsed_ms)

    def offset_ms(self) -> int:
        """Return what to subtract from `elapsed_ms` to get a time that never jumps.

        The elapsed time jumps when it is advanced or set back to match the log, and the result
        changes by the same amount. The rate limits of tasks use this to ignore those jumps.
        """
        return self._elapsed_at_boot_ms

    def margin_ms(self) -> int:
        """Return by how much `elapsed_ms` may be ahead of the other nodes' clocks; normally 0.

        After the log's time has stood still, each node sets its clock back only when it next
        writes, so the clocks differ for a while. A delay therefore has to begin at `elapsed_ms`.
        It is over only once `elapsed_ms` minus this margin has reached the end of the delay.

        The nodes do not all set their clocks back at once, because the clocks would lose the time
        of a round trip each time. A distant log would mistake that loss for the next standstill.
        """
        margin_ms = self._elapsed_at_boot_ms - self._shown_at_boot_ms
        if margin_ms <= _CONFIRMED_MS:
            return 0
        return min(margin_ms, self.elapsed_ms() - self._reached_ms)

    def elapsed_ms(self) -> int:
        """Return the elapsed time of the log now."""
        return self._elapsed_at_boot_ms + self._source.boot_ms()

    def present(self) -> tuple[int, int]:
        """Return the wall-clock time and the elapsed time; warn if the wall clock jumped ahead."""
        wall_ms = self._source.wall_ms()
        boot_ms = self._source.boot_ms()
        before_ms = self._wall_at_boot_ms
        self._wall_at_boot_ms = wall_ms - boot_ms
        if (ahead_ms := self._wall_at_boot_ms - before_ms) > JUMP_MS:
            logger.warning("the wall clock has jumped ahead by %s", _duration(ahead_ms))
        return wall_ms, self._elapsed_at_boot_ms + boot_ms

    def stamp(self) -> tuple[int, int]:
        """Return `(time_ms, elapsed_ms)` for entries that are appended now."""
        if (wall_ms := self._source.wall_ms()) >= self._wall_ms:
            self._wall_ms = wall_ms
            self._has_warned = False
        elif self._wall_ms - wall_ms > JUMP_MS and not self._has_warned:
            self._has_warned = True
            logger.warning(_STANDS_STILL, _duration(self._wall_ms - wall_ms))
        return self._wall_ms, self.elapsed_ms()


def _duration(ms: int) -> timedelta:
    # The value is capped, because the time in another node's entry may overflow a `timedelta`.
    return timedelta(seconds=min(round(ms / 1000), timedelta.max.days * 86_400))
