"""The event loop on which async tasks run."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context
from typing import Any

from dengine_sm._base.concurrency.loop_guard import running_loop
from dengine_sm._base.concurrency.loop_thread import SHARED_LOOP, loop_for_user
from dengine_sm._base.concurrency.unfrozen_time import unfrozen_s

_CLEANUP_S = 2.0
_POLL_S = 0.005


class TaskLoop:
    """Starts and cancels the coroutines of async tasks, from any thread.

    It has to be created on the node's event loop.

    Under `connect`, the tasks get a loop of their own, so that they cannot block the node; after
    `serve(share_loop=True)` they run on the caller's loop. Otherwise they use the node's loop.
    """

    def __init__(self) -> None:
        self._shared = SHARED_LOOP.get()
        self.loop = self._shared or asyncio.get_running_loop()
        self._is_idle = asyncio.Event()
        self.is_own = False
        """Whether the tasks have an event loop of their own, which runs nothing else."""
        self._running: set[asyncio.Task[None]] = set()
        """The asyncio tasks that have not ended; their loop has only weak references to them."""
        self._sentinel: asyncio.Task[object] | None = None
        """An asyncio task that only waits, on the program's shared loop, while async tasks run.
        When `asyncio.run` ends, it cancels all asyncio tasks. `is_ending` detects that by the
        cancellation of this one.
        """

    def open(self) -> None:
        """Start the tasks' own loop if they need one; call this on the node's loop."""
        if self._shared is None:
            with suppress(RuntimeError):  # Python 3.12 starts no thread at exit.
                self.loop = loop_for_user()
                self.is_own = self.loop is not asyncio.get_running_loop()

    def is_ending(self) -> bool:
        """Tell whether the program is ending, or has closed, the loop that it shares with tasks."""
        sentinel = self._sentinel
        return self.has_ended() or bool(sentinel and sentinel.cancelling())

    def has_ended(self) -> bool:
        """Tell whether the program has closed the event loop that it shares with tasks."""
        return self._shared is not None and self._shared.is_closed()

    def start(self, work: Callable[[], Coroutine[Any, Any, None]], context: Context) -> None:
        """Run a coroutine function in a context; raise RuntimeError if the loop is closed."""
        loop = self.loop

        def create() -> None:
            if self._shared is not None and self._sentinel is None:
                self._is_idle = asyncio.Event()
                self._sentinel = loop.create_task(self._is_idle.wait(), name="dengine-sm-tasks")
            task = loop.create_task(work())
            self._running.add(task)
            task.add_done_callback(self._forget)

        soon = loop.call_soon if running_loop() is loop else loop.call_soon_threadsafe
        soon(create, context=context)

    def _forget(self, task: asyncio.Task[None]) -> None:
        self._running.discard(task)
        if not (self._running or self.is_ending()):
            self._sentinel = None
            self._is_idle.set()

    def canceller(self) -> Callable[[], None]:
        """Return a function with which any thread can cancel the calling coroutine."""
        task = asyncio.current_task()
        assert task is not None

        def cancel() -> None:
            with suppress(RuntimeError):  # the loop is closed
                self.loop.call_soon_threadsafe(task.cancel)

        return cancel

    async def close(self) -> None:
        """Wait up to `_CLEANUP_S` for cancelled tasks to end, if they share the program's loop.

        They can then clean up before the program closes the clients that they use.
        """
        if self._shared is None:
            return
        end_s = unfrozen_s() + _CLEANUP_S
        while self._shared.is_running() and self._running:
            if unfrozen_s() > end_s:
                return
            await asyncio.sleep(_POLL_S)
