"""The time since boot. Unlike `platform.py`, this imports on Windows, as the import hook needs."""

import time

BOOT_CLOCK: int = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", -1))
"""The id of the clock, or -1 if the system has none."""


def boot_time_ns() -> int:
    """Return the time since boot, including time asleep."""
    return time.clock_gettime_ns(BOOT_CLOCK)
