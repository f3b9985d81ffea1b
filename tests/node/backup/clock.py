"""A `BackupClock` in which no request takes any time, however slow the host is."""

import asyncio
import time
from contextlib import contextmanager
from unittest.mock import patch

from dengine_sm.node._backup.shipper import Shipper


class VirtualClock:
    """Time passes only while the backup sleeps, and by `advance`.

    Args:
        pause_s: the real duration of each sleep; None to sleep until the backup is woken.
    """

    def __init__(self, pause_s=0.0):
        self._pause_s, self._now_s, self._began_s = pause_s, 0.0, time.time()

    def advance(self, seconds):
        self._now_s += seconds

    def now(self):
        return self._now_s

    def wall(self):
        return self._began_s + self._now_s

    def sleep(self, seconds, wake):
        if not wake.wait(self._pause_s):
            self.advance(seconds)

    async def wait(self, seconds, future):
        deadline_s = self._now_s + seconds
        while not future.done() and self._now_s < deadline_s:
            await asyncio.wait([future], timeout=0.01)


class Clocks(list):
    """The clock of each node's backup, oldest first."""

    pause_s = 0.01

    def shipper(self, section, node):
        self.append(VirtualClock(self.pause_s))
        return Shipper(section, node, self[-1])


@contextmanager
def virtual_clocks():
    """Give the backup of each node that is built in the block a `VirtualClock`."""
    with patch("dengine_sm.node._core.Shipper", (clocks := Clocks()).shipper):
        yield clocks
