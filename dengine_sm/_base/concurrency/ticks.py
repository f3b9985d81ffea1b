"""Lets the periodic jobs of an event loop wake up together, as a wake-up costs more than a job."""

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
    # uvloop rounds delays to milliseconds, so a sleep may end just before the multiple. Adding
    # `_EARLY_S` then selects the following multiple instead of the same one again.
    return period_s - (loop.time() + phase_s + _EARLY_S) % period_s + _EARLY_S
