"""Reads the time since the host booted.

The package's import hook needs this, also on Windows, where importing `platform.py` fails.
"""

import time

BOOT_CLOCK: int = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", -1))
"""The id of the clock that counts from the boot, or -1 if the system has no such clock."""


def boot_time_ns() -> int:
    """Return the time since boot, including time asleep."""
    return time.clock_gettime_ns(BOOT_CLOCK)
