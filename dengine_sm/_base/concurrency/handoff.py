"""Brings the outcome of a call that is usually brief from another thread to an event loop."""

from __future__ import annotations

import asyncio
import queue
from contextlib import suppress
from typing import Generic, TypeVar

from dengine_sm._base.concurrency.greenlets import is_patched
from dengine_sm._base.concurrency.loop_thread import is_own_thread

T = TypeVar("T")


class Handoff(Generic[T]):
    """Passes the result or the exception of one call from another thread to an event loop.

    Waking an event loop from another thread costs more than most calls do. So the loop may first
    `block` briefly for the outcome, and otherwise awaits it with `wait`. Only the library's own
    event loops are ever blocked, and never those of the program.
    """

    _outcome: T | BaseException
    is_done = False

    def __init__(self) -> None:
        self._signal: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._awaited: tuple[asyncio.AbstractEventLoop, asyncio.Event] | None = None

    def reply(self, outcome: T | BaseException) -> None:
        """Pass on what the call has returned or raised; the other thread calls this."""
        self._outcome = outcome
        self.is_done = True
        if self._awaited is None:
            self._signal.put(None)
        else:
            loop, done = self._awaited
            with suppress(RuntimeError):  # the event loop is closed
                loop.call_soon_threadsafe(done.set)

    def block(self, most_s: float) -> bool:
        """Block for at most `most_s` until the outcome comes, and tell whether it has come.

        Under gevent, or outside the library's own event loops, this returns False at once.
        """
        # Under gevent the loop must not block. Another greenlet could fork during the wait, and the
        # child would then finish this turn of the event loop too.
        if not is_own_thread() or is_patched():
            return False
        try:
            self._signal.get(timeout=most_s)
        except queue.Empty:
            return self.is_done
        return True

    async def wait(self) -> None:
        """Return when the outcome has come, and other coroutines have had a turn."""
        # `_awaited` is set before `is_done` is checked, so that a later reply wakes the loop.
        self._awaited = self._awaited or (asyncio.get_running_loop(), asyncio.Event())
        await (asyncio.sleep(0) if self.is_done else self._awaited[1].wait())

    def result(self) -> T:
        """Return or raise the outcome."""
        return result_of(self._outcome)


def result_of(outcome: T | BaseException) -> T:
    """Return what a call in another thread has returned, or raise what it has raised."""
    if isinstance(outcome, BaseException):
        raise outcome
    return outcome
