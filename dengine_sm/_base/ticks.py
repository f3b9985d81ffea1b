"""Lets the periodic work of an event loop share its wake-ups, which cost more than the work."""

import asyncio

_EARLY_S = 0.002


def until_tick(period_s: float) -> float:
    """Return how long to sleep until the event loop's clock reaches the next multiple of a period.

    Periodic jobs that sleep for this time wake up together, which saves CPU time. Each loop shifts
    the multiples by an offset of its own.
    """
    loop = asyncio.get_running_loop()
    # Each loop has a phase of its own, so that the threads of a process do not all wake at once.
    phase_s = hash(loop) % 997 / 997
    # uvloop rounds delays to milliseconds, so a tick may come just before its multiple.
    return period_s - (loop.time() + phase_s + _EARLY_S) % period_s + _EARLY_S
