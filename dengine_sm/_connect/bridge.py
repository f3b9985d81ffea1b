"""Carries calls from any thread or event loop to the background thread, and their results back."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, TypeVar

from dengine_sm._connect.link import Link
from dengine_sm.client._loop import _Loop, interrupted
from dengine_sm.errors import ClientError

T = TypeVar("T")

_GRACE_S = 0.5
"""The link has so long after the timeout to say why; a command may also be blocking its thread."""


class Bridge:
    """A link with its thread, from opening to closing."""

    def __init__(self, link: Link) -> None:
        self.link = link
        self._loop = _Loop()
        self._unsent: dict[asyncio.AbstractEventLoop, list[_Call]] = {}
        """The calls that each event loop has made in its present turn."""
        self._loop.start()
        self._loop.call_soon(link.start)

    def close(self) -> None:
        """Close the link, and end the thread."""
        try:
            self.run(self.link.close(), None)
        finally:
            self._loop.stop(asyncio.sleep(0))

    def run(self, work: Coroutine[Any, Any, T], timeout_s: float | None, writes: bool = False) -> T:
        """Block until a coroutine has run in the background thread."""
        running = threading.Lock()
        running.acquire()
        tasks: list[asyncio.Task[T]] = []

        def start() -> None:
            tasks.append(asyncio.create_task(work))
            tasks[0].add_done_callback(lambda _: running.release())

        if not self._loop.call_soon(start):
            raise _not_sent(work)
        try:
            if not running.acquire(timeout=timeout_s + _GRACE_S if timeout_s else -1):
                raise _too_late(timeout_s, writes)
        except BaseException:  # also Ctrl-C
            self._loop.call_soon(lambda: tasks[0].cancel())
            raise
        if tasks[0].cancelled():
            raise interrupted()
        return tasks[0].result()

    async def run_async(
        self, work: Coroutine[Any, Any, T], timeout_s: float | None, writes: bool = False
    ) -> T:
        """Do the same without blocking; the calls of one turn wake the thread once."""
        loop = asyncio.get_running_loop()
        if loop not in self._unsent:
            self._unsent[loop] = []
            loop.call_soon(self._send, loop)
        call = _Call(work, loop.create_future())
        self._unsent[loop].append(call)
        timer = timeout_s and loop.call_later(timeout_s + _GRACE_S, call.expire, timeout_s, writes)
        try:
            result: T = await call.caller
            return result
        finally:
            if timer:
                timer.cancel()
            if not call.is_answered:
                self._loop.call_soon(call.cancel)

    def _send(self, loop: asyncio.AbstractEventLoop) -> None:
        calls = self._unsent.pop(loop)
        if not self._loop.call_soon(_Batch(loop).start, calls):
            for call in calls:
                call.fail(_not_sent(call.work))

    def forget(self, work: Coroutine[Any, Any, None]) -> None:
        """Start a coroutine whose outcome does not matter."""
        with suppress(ClientError):
            self._loop.submit(work)


class _Call:
    """A coroutine, and the future of its caller in another event loop."""

    __slots__ = ("caller", "is_answered", "is_cancelled", "task", "work")

    def __init__(self, work: Coroutine[Any, Any, Any], caller: asyncio.Future[Any]) -> None:
        self.work, self.caller = work, caller
        self.task: asyncio.Task[Any] | None = None
        self.is_answered = self.is_cancelled = False

    def cancel(self) -> None:
        self.is_cancelled = True
        if self.task is not None:
            self.task.cancel()

    def expire(self, timeout_s: float, writes: bool) -> None:
        self.fail(_too_late(timeout_s, writes))

    def fail(self, error: BaseException) -> None:
        if not self.caller.done():
            self.caller.set_exception(error)

    def answer(self) -> None:
        assert self.task is not None
        self.is_answered = True
        if error := interrupted() if self.task.cancelled() else self.task.exception():
            self.fail(error)
        elif not self.caller.done():
            self.caller.set_result(self.task.result())


class _Batch:
    """Runs a batch of calls; those that end in one turn wake the callers' event loop once."""

    def __init__(self, callers: asyncio.AbstractEventLoop) -> None:
        self._callers = callers
        self._running: dict[asyncio.Task[Any], _Call] = {}
        self._ended: list[_Call] = []

    def start(self, calls: list[_Call]) -> None:
        loop = asyncio.get_running_loop()
        for call in calls:
            if call.is_cancelled:
                call.work.close()
                continue
            call.task = loop.create_task(call.work)
            call.task.add_done_callback(self._end)
            self._running[call.task] = call

    def _end(self, task: asyncio.Task[Any]) -> None:
        if not self._ended:
            task.get_loop().call_soon(self._send)
        self._ended.append(self._running.pop(task))

    def _send(self) -> None:
        calls, self._ended = self._ended, []
        with suppress(RuntimeError):  # their event loop is closed
            self._callers.call_soon_threadsafe(_answer, calls)


def _answer(calls: list[_Call]) -> None:
    for call in calls:
        call.answer()


def _not_sent(work: Coroutine[Any, Any, Any]) -> ClientError:
    work.close()
    return ClientError("the connection was closed; nothing was sent", code="CLOSED")


def _too_late(timeout_s: float | None, writes: bool) -> ClientError:
    doubt = "; the command may or may not have run" if writes else ""
    text = f"no result within {timeout_s:g} s{doubt}"
    return ClientError(text, code="DEADLINE_EXCEEDED", outcome_known=not writes)
