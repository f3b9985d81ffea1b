"""Waits for a condition that no event announces. Tests use this in place of a fixed sleep."""

import asyncio
import inspect
import time

_TIMEOUT_S = 120
"""Generous, because only a failing test waits this long."""
_INTERVAL_S = 0.01


def until(condition, what=None, *, timeout_s=_TIMEOUT_S):
    """Call `condition` until it returns a true value, and return that value."""
    deadline_s = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline_s, f"waited {timeout_s} s for {what or condition}"
        time.sleep(_INTERVAL_S)
    return result


async def until_async(condition, what=None, *, timeout_s=_TIMEOUT_S):
    """Like `until`, but the event loop runs meanwhile, and `condition` may return an awaitable."""
    deadline_s = time.monotonic() + timeout_s
    while True:
        result = condition()
        if result := (await result if inspect.isawaitable(result) else result):
            return result
        assert time.monotonic() < deadline_s, f"waited {timeout_s} s for {what or condition}"
        await asyncio.sleep(_INTERVAL_S)
