"""Lets callers wait for outcomes from another thread, without a task or a timer for each call."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from contextvars import Context
from queue import SimpleQueue
from typing import Any, TypeAlias
from weakref import WeakKeyDictionary

Waiter: TypeAlias = "SimpleQueue[Any] | asyncio.Future[Any]"
"""What a caller waits on: a queue if it blocks, or else a future of its event loop.

Only the first outcome that a waiter gets counts.
"""


def tell(outcomes: Iterable[tuple[Waiter, object]]) -> None:
    """Give waiters their outcomes, from any thread; each event loop is woken once."""
    of_loops: dict[asyncio.AbstractEventLoop, list[tuple[asyncio.Future[Any], object]]] = {}
    for waiter, outcome in outcomes:
        if isinstance(waiter, asyncio.Future):
            of_loops.setdefault(waiter.get_loop(), []).append((waiter, outcome))
        else:
            waiter.put(outcome)
    for loop, futures in of_loops.items():
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(_set_results, futures)


def _set_results(outcomes: list[tuple[asyncio.Future[Any], object]]) -> None:
    for future, outcome in outcomes:
        if not future.done():
            future.set_result(outcome)


class Deadlines:
    """Limits each wait for a future to `limit_s`, with only one timer for each event loop.

    The timer runs in the caller's event loop, because a command may block the node's event loop.
    """

    def __init__(self, limit_s: float) -> None:
        self._limit_s = limit_s
        self._waiting = WeakKeyDictionary[asyncio.AbstractEventLoop, dict[Any, float]]()
        """For each event loop, its awaited futures with their deadlines, the earliest first."""

    async def wait(self, future: asyncio.Future[Any]) -> Any:
        """Return the result of a future, or None if it has none after `limit_s`."""
        loop = future.get_loop()
        if (waiting := self._waiting.get(loop)) is None:
            waiting = self._waiting[loop] = {}
            loop.call_later(self._limit_s, self._expire, loop, context=Context())
        waiting[future] = loop.time() + self._limit_s
        try:
            return await future
        finally:
            del waiting[future]

    def _expire(self, loop: asyncio.AbstractEventLoop) -> None:
        for future, deadline_s in [*self._waiting[loop].items()]:
            if deadline_s > loop.time():
                loop.call_at(deadline_s, self._expire, loop)
                return
            _set_results([(future, None)])
        del self._waiting[loop]
