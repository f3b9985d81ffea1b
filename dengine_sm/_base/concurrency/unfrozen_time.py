"""A monotonic clock for the library's own waits, which have to end also if a test stops time."""

import time
from inspect import isbuiltin


def unfrozen_s() -> float:
    """Return the real `time.monotonic()`, even while a tool such as freezegun replaces it."""
    monotonic = time.monotonic
    if isbuiltin(monotonic):
        return float(monotonic())

    # `time.monotonic` reads the first of these clocks on macOS, and the second elsewhere.
    return time.clock_gettime(getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC))


def clock_lead_s() -> float:
    """Return how far a test has set `time.monotonic()` ahead of the real clock; normally 0.

    Compare only readings from one event loop, since freezegun may show a thread the real clock.
    """
    return 0.0 if isbuiltin(time.monotonic) else time.monotonic() - unfrozen_s()
