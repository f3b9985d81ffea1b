"""Waits for a condition, or skips time. Tests use this in place of a fixed sleep."""

import asyncio
import inspect
import time

_TIMEOUT_S = 120
"""Generous, because only a failing test waits this long."""
_INTERVAL_S = 0.01


def until(condition, what=None, *, timeout_s=_TIMEOUT_S, interval_s=_INTERVAL_S):
    """Call `condition` until it returns a true value, and return that value."""
    deadline_s = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline_s, f"waited {timeout_s} s for {what or condition}"
        time.sleep(interval_s)
    return result


async def until_async(condition, what=None, *, timeout_s=_TIMEOUT_S, interval_s=_INTERVAL_S):
    """Like `until`, but the event loop runs meanwhile, and `condition` may return an awaitable."""
    deadline_s = time.monotonic() + timeout_s
    while True:
        result = condition()
        if result := (await result if inspect.isawaitable(result) else result):
            return result
        assert time.monotonic() < deadline_s, f"waited {timeout_s} s for {what or condition}"
        await asyncio.sleep(interval_s)


async def until_result(ask, is_expected, what=None, **limits):
    """Await `ask()` until `is_expected` accepts its result, and return that result."""

    async def look():
        return [result] if is_expected(result := await ask()) else None

    return (await until_async(look, what or ask, **limits))[0]


def skip_time(seconds):
    """Move the running event loop's clock ahead, so that its timers expire; not on uvloop."""
    loop = asyncio.get_running_loop()
    loop.time = lambda earlier=loop.time: earlier() + seconds
