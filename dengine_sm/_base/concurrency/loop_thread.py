"""Carries coroutines from any thread or event loop to a background loop, and their results back."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context, ContextVar
from functools import partial
from typing import Any, Generic, TypeVar

from dengine_sm._base.concurrency.greenlets import separate_loops
from dengine_sm._base.concurrency.loop_guard import running_loop, settle
from dengine_sm._base.concurrency.selector import new_selector
from dengine_sm._base.concurrency.threads import Worker, start_in_empty_context
from dengine_sm._base.concurrency.unfrozen_time import unfrozen_s
from dengine_sm._base.system.signals import raise_interruption
from dengine_sm.errors import ClientError

T = TypeVar("T")

SHARED_LOOP: ContextVar[asyncio.AbstractEventLoop | None] = ContextVar("shared loop", default=None)
"""The event loop that has called `serve(share_loop=True)`; `connect` sets it for its node."""
_GRACE_S = 0.5
"""How long a caller waits beyond its timeout, so that the coroutine can raise its own, more precise
error. The wait is limited, because a command may block the coroutine's thread.
"""
_CLEANUP_S = 2.0
"""How long a user's coroutines get to end after they were cancelled."""


class _BaseLoop(asyncio.SelectorEventLoop):
    """An event loop that runs blocking functions in a thread pool of its own.

    Python's default executor would refuse work while the process exits.
    """

    def __init__(self, *, skips_polls: bool) -> None:
        super().__init__(new_selector(skips_polls=skips_polls))
        self.pool = Worker("dengine_sm pool", most_threads=32)

    def __del__(self) -> None:
        # If the process has no free descriptors, the constructor fails before it sets `pool`.
        # asyncio's finalizer cannot close such a half-built loop.
        if hasattr(self, "pool"):
            super().__del__()

    def _write_to_self(self) -> None:
        """Wake the loop as asyncio does, but pass a signal handler's exception on to the caller.

        asyncio ignores every `OSError` here. That would include the `TimeoutError` with which a
        framework's signal handler interrupts a request.
        """
        try:
            self._csock.send(b"\0")  # type: ignore[attr-defined]  # asyncio's wake-up socket
        except (OSError, AttributeError) as exc:  # the socket is full, or the loop is closed
            raise_interruption(exc)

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
        start_in_empty_context(self._runner)

    def _serve(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self):
            while not self._ended.is_set():
                # If a coroutine raises one of these exceptions, asyncio stops the loop. This loop
                # has to keep running, so it is started again.
                with suppress(SystemExit, KeyboardInterrupt):
                    self.run_until_complete(self._ended.wait())
        self.pool.close(wait=False)

    def end(self) -> None:
        """Cancel the loop's coroutines, and wait briefly; a blocked coroutine is left running."""
        self.call_soon_threadsafe(self._ended.set)
        self._runner.join(_CLEANUP_S)


class _EventLoop(_BaseLoop):
    """The event loop for the library's own coroutines; a user's coroutines run in `user_loop`."""

    def __init__(self) -> None:
        super().__init__(skips_polls=True)
        self.user_loop: _UserLoop | None = None

    def time(self) -> float:
        """Return the real monotonic time, so that timers expire even if a test has frozen time."""
        return unfrozen_s()

    def close(self) -> None:
        super().close()
        user_loop, self.user_loop = self.user_loop, None
        if user_loop is not None:
            user_loop.end()


def loop_for_user() -> asyncio.AbstractEventLoop:
    """Return the event loop in which to run a user's coroutines, which may block.

    That is the running loop if the user owns it. If the library owns the running loop, the result
    is a second loop in a thread of its own, which ends when the library's loop closes.
    """
    loop = asyncio.get_running_loop()
    if not isinstance(loop, _EventLoop):
        return loop
    loop.user_loop = loop.user_loop or _UserLoop()
    return loop.user_loop


def run_in_new_loop(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine in a new event loop, like `asyncio.run`, but also while the process exits."""
    try:
        loop = _EventLoop()
    except OSError:
        work.close()
        raise
    try:
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            return runner.run(work)
    finally:
        loop.pool.close()


def is_own_thread() -> bool:
    """Tell whether the caller runs in an event loop that the library has created for itself."""
    return isinstance(running_loop(), _EventLoop)


class _Call(Generic[T]):
    """A coroutine that a caller has handed to a `LoopThread`.

    `start` and `cancel` run in the background thread, which calls `wake` when the coroutine ends.
    """

    def __init__(self, work: Coroutine[Any, Any, T], wake: Callable[[], object]) -> None:
        self.work = work
        self.wake = wake
        self.task: asyncio.Task[T] | None = None

    def start(self) -> None:
        self.task = asyncio.create_task(self.work)
        self.task.add_done_callback(self._end)

    def cancel(self) -> None:
        if self.task is not None:
            self.task.cancel()

    def _end(self, task: asyncio.Task[T]) -> None:
        if not task.cancelled():
            # Retrieving the exception keeps asyncio from logging it if the caller has left.
            task.exception()
        self.wake()


class LoopThread:
    """An event loop in a thread of its own. No coroutine sees its caller's context variables.

    Args:
        closed: the error message for a call that is made while the thread does not run.
    """

    def __init__(self, closed: str) -> None:
        self._closed = closed
        self._thread = threading.Thread(target=self._serve, name="dengine_sm client", daemon=True)
        self._is_open = False
        self._pid = 0
        """The id of the process in which the thread runs; 0 before and after the thread runs."""
        self._lock = threading.RLock()
        """Held while a call is handed to the loop, and while the loop is marked as closed. A call
        that reached the loop after its end would never be answered.

        The lock is reentrant, because the garbage collector may call `forget` at any point.
        """
        self._inbox: list[Callable[[], object]] = []
        self.awaited: set[object] = set()
        """The calls with a timeout for which async callers are waiting now. It includes calls that
        have not reached the background thread yet, so that a connection can tell whether any call
        is still under way.
        """
        self._unsent: dict[object, list[Any]] = {}
        """The calls or answers that wait to be passed to another thread's event loop, by
        destination. `_after_turn` collects them for one iteration of the sending loop, so that the
        other thread is woken only once.
        """

    def start(self) -> None:
        """Start the thread."""
        separate_loops()
        # On a second call, starting the thread raises below. The existing loop must then be kept.
        if self._thread.ident is None:
            self._loop = _EventLoop()
            self._last: asyncio.Future[Coroutine[Any, Any, object]] = self._loop.create_future()
        start_in_empty_context(self._thread)
        self._pid = os.getpid()
        self._is_open = True

    def stop(self, last: Coroutine[Any, Any, object]) -> None:
        """Cancel what still runs, run a last coroutine, and end the thread."""
        self._begin_stop(last)
        self._thread.join()

    def stop_after(self, work: Coroutine[Any, Any, None], wait_s: float | None) -> None:
        """Run a coroutine, and then stop the thread; wait at most `wait_s` for both.

        If the wait times out or is interrupted by Ctrl-C, the coroutine and the stop go on in the
        background.
        """
        call = _Call(work, lambda: self._begin_stop(asyncio.sleep(0)))
        if self.call_soon(call.start):
            self._thread.join(wait_s)
        if not self.is_alive():
            self._result(call)

    def _begin_stop(self, last: Coroutine[Any, Any, object]) -> None:
        with self._lock:
            self._is_open = False
        self._loop.call_soon_threadsafe(self._last.set_result, last)

    def is_alive(self) -> bool:
        """Return whether the thread runs; a child process has no copy of it after a fork."""
        # `Thread.is_alive` will not do, because an exception from a signal handler can make it
        # return False for good.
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
        """Have the background thread call functions; return False if the thread has stopped."""
        # This check comes before the lock is taken. A forked child may have inherited the lock in
        # the locked state, and would then wait forever.
        if self.is_alive():
            with self._lock:
                if self._is_open:
                    # Calls that wait together wake the thread only once. The wake-up is scheduled
                    # before the inbox is filled. In the other order, Ctrl-C between the two steps
                    # would leave an inbox that is never emptied.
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
        """Run a coroutine in the background thread, and block until it has returned its result.

        The timeout counts from `began_s` if that is given, and otherwise from now. `writes` says
        that the coroutine may change the state, so that its outcome is unknown after a timeout.

        Raises:
            ClientError: the thread does not run, was stopped meanwhile, or the time is over.
        """
        done_lock = threading.Lock()
        done_lock.acquire()
        call = _Call(work, done_lock.release)
        try:
            limit_s = limit_of(timeout_s, began_s) if timeout_s else -1
            if self.call_soon(call.start) and not done_lock.acquire(timeout=limit_s):
                raise too_late(timeout_s, writes)
            return self._result(call)
        except BaseException as exc:  # also Ctrl-C
            self._give_up(call, exc)
            raise

    async def run_async(
        self,
        work: Coroutine[Any, Any, T],
        timeout_s: float | None = None,
        writes: bool = False,
        began_s: float | None = None,
    ) -> T:
        """Run a coroutine in the background thread, and await its result in the caller's loop."""
        loop = asyncio.get_running_loop()
        in_time: asyncio.Future[bool] = loop.create_future()
        call = _Call(work, partial(self._after_turn, _answer, loop, in_time))
        self._after_turn(self._send, loop, (call, in_time))
        timer = timeout_s and loop.call_later(
            limit_of(timeout_s, began_s), settle, [in_time], False
        )

        try:
            if timer:
                self.awaited.add(call)
            if not await in_time:
                raise too_late(timeout_s, writes)
            return self._result(call)
        except BaseException as exc:
            self._give_up(call, exc)
            raise
        finally:
            if timer:
                timer.cancel()
                self.awaited.discard(call)

    def _give_up(self, call: _Call[Any], error: BaseException) -> None:
        """Cancel the coroutine of a caller that leaves with an error, unless it has ended."""
        if call.task is None or not call.task.done():
            self.call_soon(call.cancel)
        self.note_failure(error)

    def note_failure(self, error: BaseException) -> None:
        """Do nothing; a subclass overrides this to extend an error before a caller raises it."""

    def _after_turn(self, send: Callable[..., None], callers: object, item: object) -> None:
        """Collect a call or an answer that has to go to another thread's event loop.

        After the present iteration of the running loop, `send(callers, items)` gets all collected
        items at once. That wakes the other thread only once.
        """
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
    """Return the seconds that a caller still waits for a call, including a short grace period.

    The timeout counts from `began_s` if that is given, and otherwise from now.
    """
    spent_s = 0.0 if began_s is None else time.monotonic() - began_s
    return max(0.0, timeout_s - spent_s) + _GRACE_S


def _answer(callers: asyncio.AbstractEventLoop, futures: list[asyncio.Future[bool]]) -> None:
    with suppress(RuntimeError):  # the callers' event loop is closed
        callers.call_soon_threadsafe(settle, futures, True)


def too_late(timeout_s: float | None, writes: bool) -> ClientError:
    """Return the error for a call that has timed out; the outcome of a write is unknown."""
    doubt = "; the command may or may not have run" if writes else ""
    text = f"no result within {timeout_s:g} s{doubt}"
    return ClientError(text, code="DEADLINE_EXCEEDED", outcome_known=not writes)
