"""Threads that run blocking functions for an event loop."""

from __future__ import annotations

import asyncio
import inspect
import math
import os
import queue
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any, TypeVar

from dengine_sm._base.concurrency.greenlets import stay_in
from dengine_sm._base.concurrency.loop_guard import wait_quietly
from dengine_sm._base.concurrency.overload.shed import LIMIT
from dengine_sm._base.concurrency.own_threads import claim
from dengine_sm._base.reporting.library_errors import raise_catchable
from dengine_sm._base.system.shortage import free_reserve

T = TypeVar("T")

_USUAL_THREADS = 4
_MOST_THREADS = 256
_WAIT_S = 0.05
_QUICK_S = 0.005
_QUERY = "dengine-sm-query"
_IDLE_SHARE = 0.1
_SAMPLE_S = 0.25
_BUSY_SHARE = 0.25
"""In an overload, `QueryThreads` adds a thread only if the process uses less than this share of a
CPU core, or if its queries are stuck.
"""
_STUCK_S = 1.0
"""The queries of `QueryThreads` count as stuck if none has ended for this many seconds."""


def start_in_empty_context(thread: threading.Thread) -> None:
    """Start a thread that does not see the caller's context variables.

    On free-threaded Python, a thread inherits them. A thread that serves many callers would then
    keep its first caller's `decimal` context, trace and request.
    """
    Context().run(thread.start)


async def awaited(result: Awaitable[T] | T) -> T:
    """Return the result of a call of a function that may be async."""
    return await result if inspect.isawaitable(result) else result


async def in_thread(function: Callable[..., T], *args: Any) -> T:
    """Call `function(*args)` in a thread, and return its result.

    Unlike `asyncio.to_thread`, a cancelled call waits until the function has finished and only then
    raises `CancelledError`, so no thread writes to files that the caller is about to close or
    delete. A second cancellation ends that wait.

    If the function returns an awaitable, the call awaits it on the event loop. An error that
    derives only from `BaseException` is raised as a `LibraryError`.
    """

    def call() -> T:
        try:
            return function(*args)
        except BaseException as exc:
            free_reserve(exc)  # the thread needs memory to hand the error to the event loop
            raise

    async def run() -> T:
        try:
            return await awaited(await asyncio.to_thread(call))
        except BaseException as exc:
            raise_catchable(exc)

    running = asyncio.ensure_future(run())
    try:
        await wait_quietly(running)
        return running.result()
    except asyncio.CancelledError:
        with suppress(Exception):
            await running
        raise


def in_daemon(function: Callable[[], T], name: str) -> asyncio.Future[T]:
    """Run a function in a daemon thread of its own, for which the process does not wait at exit."""
    worker = Worker(name)
    result = worker.run(function)
    worker.close(wait=False)
    return result


class Worker:
    """A pool of threads that runs blocking functions for one event loop.

    With one thread, the functions run and return in the order of their calls.

    Unlike an executor, the pool keeps no process from ending, and still works at exit. It is also
    faster: handing an fsync to an executor and back costs as much as the fsync of a fast disk.
    """

    def __init__(self, name: str, most_threads: int = 1) -> None:
        self._name = name
        self._most_threads = most_threads
        # `SimpleQueue` is looked up only now, because gevent may have replaced it since the import.
        self._calls: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._threads: list[threading.Thread] = []
        self._unsettled = 0
        """The number of functions whose results have not been delivered. It only decides when to
        add a thread, so it needs no lock.
        """

    def run(self, function: Callable[[], T]) -> asyncio.Future[T]:
        """Run a function in a thread; the function runs on even if the caller is cancelled."""
        if len(self._threads) <= min(self._unsettled, self._most_threads - 1):
            self._add_thread()
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._unsettled += 1
        returned = partial(self._deliver, future, future.set_result)
        raised = partial(self._deliver, future, future.set_exception)
        self._calls.put(partial(_call, function, returned, raised))
        return future

    def begin(self, function: Callable[[], T], reply: Callable[[T | BaseException], None]) -> None:
        """Run a function in a thread, which passes what it returns or raises to `reply`."""
        if not self._threads:
            self._add_thread()
        self._calls.put(partial(_call, function, reply, reply))

    @property
    def is_idle(self) -> bool:
        """Whether every function that was given to `run` has returned."""
        return not self._unsettled

    def unblock(self, most_threads: int) -> bool:
        """Add a thread if a submitted function is waiting because all threads are busy.

        The pool may then exceed its normal size, up to `most_threads`. Return whether it has grown.
        """
        if (before := len(self._threads)) < min(self._unsettled, most_threads):
            self._add_thread()
        return len(self._threads) > before

    def _add_thread(self) -> None:
        pid = os.getpid()
        thread = threading.Thread(target=self._serve, args=[pid], name=self._name, daemon=True)
        claim(thread)
        try:
            start_in_empty_context(thread)
            stay_in(pid)  # under gevent, other greenlets have run meanwhile
            self._threads.append(thread)
        except RuntimeError:  # Python 3.12 starts no thread at exit
            if not self._threads:
                raise

    def close(self, *, wait: bool = True) -> None:
        """End the threads once they have run all functions that were submitted."""
        self._calls.put(None)
        if wait:
            for thread in self._threads:
                thread.join()

    def _serve(self, pid: int) -> None:
        while call := self._calls.get():
            stay_in(pid)
            call()
            del call  # an idle thread must not keep large arguments alive
        self._calls.put(None)  # pass the signal to end on to the next thread

    def _deliver(
        self, future: asyncio.Future[T], settle: Callable[[Any], None], value: Any
    ) -> None:
        with suppress(RuntimeError):  # the event loop is closed
            future.get_loop().call_soon_threadsafe(self._settle, future, settle, value)

    def _settle(self, future: asyncio.Future[T], settle: Callable[[Any], None], value: Any) -> None:
        self._unsettled -= 1
        if not future.done():
            settle(value)


def _call(
    function: Callable[[], T],
    returned: Callable[[T], None],
    raised: Callable[[BaseException], None],
) -> None:
    """Call a function, and pass its result to `returned`, or its exception to `raised`."""
    try:
        result = function()
    except BaseException as exc:
        raised(exc)
    else:
        returned(result)


def _was_idle(since_s: float, cpu_s: float) -> bool:
    """Tell whether this process has used hardly any CPU time since the monotonic time `since_s`.

    `cpu_s` is the process's CPU time at `since_s`. The result is False if too little time has
    passed to tell.
    """
    took_s = time.monotonic() - since_s
    return took_s > 4 * _WAIT_S and time.process_time() - cpu_s < _IDLE_SHARE * took_s


async def measure_parallel() -> int:
    """Estimate how many queries can run at once without slowing each other.

    This watches the process's CPU time for a quarter of a second. The result is the largest size
    of the thread pool if the process was nearly idle, and otherwise 0.
    """
    began = time.monotonic(), time.process_time()
    await asyncio.sleep(_SAMPLE_S)
    return _MOST_THREADS if _was_idle(*began) else 0


class QueryThreads:
    """Runs users' queries, for any event loop.

    A query may take any time, so it does not use the event loop's thread pool, which other work
    needs. A query that has to wait behind slow queries gets an additional thread. A burst of quick
    queries gets none, because more threads would not speed it up.

    In an overload, queries that keep the CPU busy get no additional threads, because those threads
    would take the GIL from the event loop. The queries of an overload run in a second pool, because
    the first pool already has many threads by then.

    Args:
        are_independent: whether the queries never wait for each other. If they are slow while the
            process is idle, holding some back would not help the others.
    """

    def __init__(self, *, are_independent: bool = False) -> None:
        self._are_independent = are_independent
        self._worker = Worker(_QUERY, _USUAL_THREADS)
        self._few = Worker(_QUERY, _USUAL_THREADS)
        self._usage = -math.inf, 0.0, True
        """The last sample of the CPU time: when it was taken, its value, and whether the process
        counted as busy.
        """
        self._lock = threading.Lock()
        self._is_closed = False
        self._mean_s = self._finished_s = 0.0
        """The mean duration of recent queries, and when the last query ended. Both are estimates,
        so they need no lock.
        """

    async def run(self, query: Callable[[], T], *, must_run: bool = False) -> T:
        """Run a query in a thread.

        If the caller is cancelled, a query that has begun runs on. A query that has not begun is
        skipped, unless `must_run` is set.
        """
        began_s: float | None = None
        is_wanted = True
        slow_since: tuple[float, float] | None = None

        def timed() -> T:
            nonlocal began_s
            began_s = time.monotonic()
            if not is_wanted:
                raise asyncio.CancelledError
            try:
                return query()
            finally:
                self._finished_s = time.monotonic()
                self._mean_s += (min(self._finished_s - began_s, _WAIT_S) - self._mean_s) / 32

        def unblock() -> None:
            nonlocal slow_since
            if self._are_independent and not slow_since:
                slow_since = time.monotonic(), time.process_time()
            if began_s is not None or not is_wanted:
                return
            if self._mean_s < _QUICK_S and time.monotonic() - self._finished_s < _WAIT_S:
                loop.call_later(_WAIT_S, unblock)
            elif limit and limit.is_overloaded and self._is_computing():
                loop.call_later(_STUCK_S, unblock)
            elif worker.unblock(_MOST_THREADS):
                loop.call_later(_WAIT_S, unblock)  # the new thread may take an earlier query

        loop = asyncio.get_running_loop()
        limit = None if must_run else LIMIT.get()
        worker = self._few if limit and limit.is_overloaded else self._worker
        with self._lock:
            result = in_daemon(timed, _QUERY) if self._is_closed else worker.run(timed)

        timer = loop.call_later(_WAIT_S, unblock)
        try:
            return await result
        finally:
            is_wanted = must_run and result.cancelled()
            if not is_wanted:
                timer.cancel()
            if limit and slow_since and _was_idle(*slow_since):
                limit.parallel = _MOST_THREADS

    def _is_computing(self) -> bool:
        """Tell whether the process has lately kept the CPU busy, and a query has ended recently."""
        now_s = time.monotonic()
        (since_s, cpu_s, is_busy) = self._usage
        if (took_s := now_s - since_s) > _STUCK_S / 2:
            # A sample from an earlier overload says nothing. The process then counts as busy,
            # because a thread that was added cannot be taken back.
            is_old = took_s > 2 * _STUCK_S
            is_busy = is_old or time.process_time() - cpu_s > _BUSY_SHARE * took_s
            self._usage = now_s, time.process_time(), is_busy
        return is_busy and now_s - self._finished_s < _STUCK_S

    def close(self) -> None:
        """End the threads, without waiting for a query that is still running."""
        with self._lock:
            self._is_closed = True
            self._worker.close(wait=False)
            self._few.close(wait=False)
