"""Carries coroutines from any thread or event loop to a background loop, and their results back."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any, Generic, TypeVar

from dengine_sm._base.greenlets import separate_loops
from dengine_sm._base.loop_guard import running_loop, settle
from dengine_sm._base.selector import new_selector
from dengine_sm._base.threads import Worker
from dengine_sm.errors import ClientError

T = TypeVar("T")

_GRACE_S = 0.5
"""A coroutine has so long after the timeout to say why; a command may also block its thread."""
_CLEANUP_S = 2.0
"""The coroutines of a user have so long to end after they were cancelled."""


class _BaseLoop(asyncio.SelectorEventLoop):
    """Does without Python's thread pool, which refuses work once the main thread has ended."""

    def __init__(self, *, skips_polls: bool) -> None:
        super().__init__(new_selector(skips_polls=skips_polls))
        self.pool = Worker("dengine_sm pool", most_threads=32)

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> Any:  # type: ignore[override]  # passes all on
        if executor is None:
            return self.pool.run(partial(func, *args))
        return super().run_in_executor(executor, func, *args)


class _UserLoop(_BaseLoop):
    """Runs a user's coroutines in a thread of its own, where they may block."""

    def __init__(self) -> None:
        super().__init__(skips_polls=False)
        self._ended = asyncio.Event()
        self._runner = threading.Thread(target=self._serve, name="dengine-sm-loop", daemon=True)
        self._runner.start()

    def _serve(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self):
            while not self._ended.is_set():
                with suppress(SystemExit, KeyboardInterrupt):  # asyncio lets these end a loop
                    self.run_until_complete(self._ended.wait())
        self.pool.close(wait=False)

    def end(self) -> None:
        """Cancel the coroutines, and wait briefly; one that blocks is left to itself."""
        self.call_soon_threadsafe(self._ended.set)
        self._runner.join(_CLEANUP_S)


class _EventLoop(_BaseLoop):
    """Runs the library's own coroutines."""

    def __init__(self) -> None:
        super().__init__(skips_polls=True)
        self.user_loop: _UserLoop | None = None

    def close(self) -> None:
        super().close()
        user_loop, self.user_loop = self.user_loop, None
        if user_loop is not None:
            user_loop.end()


def loop_for_user() -> asyncio.AbstractEventLoop:
    """Return the running loop if it is the user's; otherwise another, which ends with it."""
    if not isinstance(loop := asyncio.get_running_loop(), _EventLoop):
        return loop
    loop.user_loop = loop.user_loop or _UserLoop()
    return loop.user_loop


def run_in_new_loop(work: Coroutine[Any, Any, T]) -> T:
    """Do what `asyncio.run` does, also while the process exits."""
    loop = _EventLoop()
    try:
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            return runner.run(work)
    finally:
        loop.pool.close()


def is_own_thread() -> bool:
    """Tell whether the caller runs in the event loop of any `LoopThread`."""
    return isinstance(running_loop(), _EventLoop)


class _Call(Generic[T]):
    """A coroutine on its way. `start` and `cancel` run in the background thread."""

    def __init__(self, work: Coroutine[Any, Any, T], wake: Callable[[], object]) -> None:
        self.work, self.wake = work, wake
        self.task: asyncio.Task[T] | None = None

    def start(self) -> None:
        self.task = asyncio.create_task(self.work)
        self.task.add_done_callback(self._end)

    def cancel(self) -> None:
        if self.task is not None:
            self.task.cancel()

    def _end(self, task: asyncio.Task[T]) -> None:
        if not task.cancelled():
            task.exception()  # or asyncio logs it, if the caller has left
        self.wake()


class LoopThread:
    """An event loop in a thread of its own. No coroutine sees its caller's context variables.

    Args:
        closed: what a caller is told while the thread does not run.
    """

    def __init__(self, closed: str) -> None:
        self._closed = closed
        self._thread = threading.Thread(target=self._serve, name="dengine_sm client", daemon=True)
        self._is_open = False
        self._pid = 0
        """The process in which the thread runs; 0 before its start and after its end."""
        self._lock = threading.RLock()
        """Held to hand a call over: one that reaches the loop after its end is never answered.

        Reentrant, because the garbage collector may call `forget` at any point.
        """
        self._inbox: list[Callable[[], object]] = []
        self._unsent: dict[object, list[Any]] = {}
        """What event loops have for each other in their present turns."""

    def start(self) -> None:
        """Start the thread."""
        separate_loops()
        if self._thread.ident is None:  # otherwise `start` raises, and the loop must stay
            self._loop = _EventLoop()
            self._last: asyncio.Future[Coroutine[Any, Any, None]] = self._loop.create_future()
        self._thread.start()
        self._pid, self._is_open = os.getpid(), True

    def stop(self, last: Coroutine[Any, Any, None]) -> None:
        """Cancel what still runs, run a last coroutine, and end the thread."""
        self._begin_stop(last)
        self._thread.join()

    def stop_after(self, work: Coroutine[Any, Any, None], wait_s: float | None) -> None:
        """Run a coroutine, and then stop. Both go on after `wait_s`, and after Ctrl-C."""
        call = _Call(work, lambda: self._begin_stop(asyncio.sleep(0)))
        if self.call_soon(call.start):
            self._thread.join(wait_s)
        if not self.is_alive():
            self._result(call)

    def _begin_stop(self, last: Coroutine[Any, Any, None]) -> None:
        with self._lock:
            self._is_open = False
        self._loop.call_soon_threadsafe(self._last.set_result, last)

    def is_alive(self) -> bool:
        """Return whether the thread runs; a child process has no copy of it after a fork."""
        # Not `Thread.is_alive`: an exception from a signal handler makes that False for good.
        return self._pid == os.getpid()

    def _serve(self) -> None:
        async def until_stopped() -> None:
            last = await self._last
            for task in asyncio.all_tasks() - {asyncio.current_task()}:
                task.cancel()
            await last

        try:
            with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
                runner.run(until_stopped())
        finally:
            self._pid = 0
            self._loop.pool.close(wait=False)

    def call_soon(self, *functions: Callable[[], object]) -> bool:
        """Call functions in the thread; return False if that has stopped."""
        if self.is_alive():  # otherwise a fork may have copied the lock while it was held
            with self._lock:
                if self._is_open:
                    # Calls that wait together wake the thread once. Waking comes first: after
                    # Ctrl-C between the two steps, a filled inbox would never be emptied.
                    if not self._inbox:
                        self._loop.call_soon_threadsafe(self._empty_inbox, context=Context())
                    self._inbox += functions
                    return True
        return False

    def _empty_inbox(self) -> None:
        with self._lock:
            functions, self._inbox = self._inbox, []
        for function in functions:
            function()

    def forget(self, work: Coroutine[Any, Any, None]) -> None:
        """Start a coroutine whose outcome does not matter."""
        if not self.call_soon(_Call(work, lambda: None).start):
            work.close()

    def run(
        self,
        work: Coroutine[Any, Any, T],
        timeout_s: float | None = None,
        writes: bool = False,
        began_s: float | None = None,
    ) -> T:
        """Block until a coroutine has run in the thread; the time counts from now or `began_s`.

        Raises:
            ClientError: the thread does not run, was stopped meanwhile, or the time is over.
        """
        running = threading.Lock()
        running.acquire()
        call = _Call(work, running.release)
        try:
            limit_s = limit_of(timeout_s, began_s) if timeout_s else -1
            if self.call_soon(call.start) and not running.acquire(timeout=limit_s):
                raise too_late(timeout_s, writes)
        except BaseException:  # also Ctrl-C
            self.call_soon(call.cancel)
            raise
        return self._result(call)

    async def run_async(
        self,
        work: Coroutine[Any, Any, T],
        timeout_s: float | None = None,
        writes: bool = False,
        began_s: float | None = None,
    ) -> T:
        """Do the same without blocking the caller's event loop."""
        loop = asyncio.get_running_loop()
        in_time: asyncio.Future[bool] = loop.create_future()
        call = _Call(work, partial(self._after_turn, _answer, loop, in_time))
        self._after_turn(self._send, loop, (call, in_time))
        timer = timeout_s and loop.call_later(
            limit_of(timeout_s, began_s), settle, [in_time], False
        )
        try:
            if not await in_time:
                raise too_late(timeout_s, writes)
        except BaseException:
            self.call_soon(call.cancel)
            raise
        finally:
            if timer:
                timer.cancel()
        return self._result(call)

    def _after_turn(self, send: Callable[..., None], callers: object, item: object) -> None:
        """Gather the items of this turn, so that they wake the other thread once."""
        key = send, callers
        if key not in self._unsent:
            self._unsent[key] = []
            asyncio.get_running_loop().call_soon(lambda: send(callers, self._unsent.pop(key)))
        self._unsent[key].append(item)

    def _send(self, _: object, calls: list[tuple[_Call[Any], asyncio.Future[bool]]]) -> None:
        if not self.call_soon(*[call.start for call, _ in calls]):
            settle([in_time for _, in_time in calls], True)

    def _result(self, call: _Call[T]) -> T:
        if call.task is None:
            call.work.close()
            raise ClientError(f"{self._closed}; nothing was sent", code="CLOSED")
        if call.task.cancelled():
            text = "the client was closed during the call; a write may or may not have happened"
            raise ClientError(text, code="CLOSED", outcome_known=False)
        return call.task.result()


def limit_of(timeout_s: float, began_s: float | None = None) -> float:
    """Return how long a caller waits from now, for a call that begins now or at `began_s`."""
    spent_s = 0.0 if began_s is None else time.monotonic() - began_s
    return max(0.0, timeout_s - spent_s) + _GRACE_S


def _answer(callers: asyncio.AbstractEventLoop, futures: list[asyncio.Future[bool]]) -> None:
    with suppress(RuntimeError):  # their event loop is closed
        callers.call_soon_threadsafe(settle, futures, True)


def too_late(timeout_s: float | None, writes: bool) -> ClientError:
    """Return the error of a call whose time is over."""
    doubt = "; the command may or may not have run" if writes else ""
    text = f"no result within {timeout_s:g} s{doubt}"
    return ClientError(text, code="DEADLINE_EXCEEDED", outcome_known=not writes)
