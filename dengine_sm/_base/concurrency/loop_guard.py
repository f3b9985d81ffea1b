"""Refuses calls from another event loop, thread or process than the one that owns an object."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterable
from typing import Any

from dengine_sm.errors import DEngineError, NotRunningError

running_loop = asyncio._get_running_loop
"""Returns the running event loop, or None. It also returns None in a child process that was forked
inside a loop.
"""


class WrongLoopError(DEngineError, RuntimeError):
    """An object was called outside of its event loop."""


def require_loop(loop: asyncio.AbstractEventLoop | None, owner: str = "node") -> None:
    """Raise `WrongLoopError` unless the caller runs in `loop`.

    A caller outside of any event loop is allowed while `loop` is not running. If `loop` is None,
    every caller is allowed.
    """
    current = running_loop()
    if current is not loop and loop is not None and (current is not None or loop.is_running()):
        raise WrongLoopError(
            f"the {owner} belongs to another event loop, thread or process; nothing was changed. "
            "Use connect or connect_async, which work in any of them"
        )


def loop_responds(loop: asyncio.AbstractEventLoop, limit_s: float) -> bool:
    """Tell whether the event loop of another thread runs a callback within `limit_s`."""
    has_run = threading.Event()
    try:
        loop.call_soon_threadsafe(has_run.set)
    except RuntimeError:  # the loop is closed
        return False
    return loop.is_running() and has_run.wait(limit_s)


def settle(futures: Iterable[asyncio.Future[Any]], outcome: object) -> None:
    """Give a result or an exception to each future whose caller has not given up."""
    for future in futures:
        if future.done():
            continue
        if isinstance(outcome, BaseException):
            future.set_exception(outcome)
        else:
            future.set_result(outcome)


async def wait_shielded(task: asyncio.Future[Any], why_cancelled: str) -> None:
    """Wait for a task that goes on if the caller is cancelled, and raise the task's error.

    If the task itself is cancelled, raise `NotRunningError` with the text `why_cancelled`.
    """
    await wait_quietly(task)
    if task.cancelled():
        raise NotRunningError(why_cancelled)
    task.result()


async def wait_quietly(task: asyncio.Future[Any]) -> None:
    """Wait for a task that goes on if the caller is cancelled; asyncio does not log its error.

    From Python 3.14 on, `asyncio.shield` logs an error that follows the cancellation, even if the
    caller goes on to handle that error.
    """
    # The callback retrieves the task's error. Otherwise, asyncio would log that error as never
    # retrieved if the caller is cancelled.
    task.add_done_callback(lambda done: done.cancelled() or done.exception())
    await asyncio.wait([task])


async def cancel_all(tasks: Iterable[asyncio.Future[Any]]) -> None:
    """Cancel tasks and wait for their end; their errors are dropped."""
    ending = [*tasks]
    for task in ending:
        task.cancel()
    await asyncio.gather(*ending, return_exceptions=True)
