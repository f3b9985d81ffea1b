"""An event loop in a thread of its own, which works for other threads and event loops."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError, Executor, Future
from contextvars import Context
from queue import SimpleQueue
from typing import Any, TypeVar

from dengine_sm.errors import ClientError

R = TypeVar("R")

_MOST_THREADS = 32


class _Daemons(Executor):
    """Unlike Python's own thread pool, it works after the main thread has ended, and at exit."""

    def __init__(self) -> None:
        self._jobs: SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = SimpleQueue()
        self._idle = threading.Semaphore(0)
        self._count = 0

    def submit(self, function: Callable[..., R], /, *args: Any, **kwargs: Any) -> Future[R]:
        if not self._idle.acquire(blocking=False) and self._count < _MOST_THREADS:
            try:
                threading.Thread(target=self._serve, name="dengine_sm pool", daemon=True).start()
                self._count += 1
            except RuntimeError:  # Python 3.12 starts no thread at exit
                if not self._count:
                    raise
        future: Future[R] = Future()
        self._jobs.put((future, lambda: function(*args, **kwargs)))
        return future

    def _serve(self) -> None:
        while job := self._jobs.get():
            if job[0].set_running_or_notify_cancel():
                try:
                    job[0].set_result(job[1]())
                except BaseException as exc:
                    job[0].set_exception(exc)
            del job
            self._idle.release()

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        for _ in range(self._count):
            self._jobs.put(None)


class _EventLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        super().__init__()
        self._daemons = _Daemons()

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> Any:  # type: ignore[override]  # passes all on
        return super().run_in_executor(executor or self._daemons, func, *args)

    def close(self) -> None:
        super().close()
        self._daemons.shutdown()


class _Loop:
    """An event loop in a thread of its own, which runs coroutines for other threads."""

    def __init__(self) -> None:
        self._thread = threading.Thread(target=self._run, name="dengine_sm client", daemon=True)
        self._started = threading.Event()
        self._is_open = False
        self._lock = threading.RLock()
        """Held to submit a coroutine: one that reaches the loop after its end is never answered."""
        self._inbox: list[tuple[Callable[..., object], tuple[Any, ...]]] = []

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=_EventLoop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._end: asyncio.Future[Coroutine[Any, Any, None]] = self._loop.create_future()
        self._is_open = True
        self._started.set()
        last = await self._end
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()
        await last

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()
        self._started.wait()

    def stop(self, last: Coroutine[Any, Any, None]) -> None:
        """Cancel what still runs, run a last coroutine, and end the thread."""
        with self._lock:
            self._is_open = False
        self._loop.call_soon_threadsafe(self._end.set_result, last)
        self._thread.join()

    def is_alive(self) -> bool:
        """Return whether the thread runs; a child process has no copy of it after a fork."""
        return self._thread.is_alive()

    def run(self, work: Coroutine[Any, Any, R]) -> R:
        """Wait for the result of a coroutine.

        Raises:
            ClientError: the thread does not run, or was stopped meanwhile.
        """
        future = self.submit(work)
        try:
            return future.result()
        except CancelledError:
            raise interrupted() from None
        except BaseException:  # such as Ctrl-C
            future.cancel()
            raise

    def submit(self, work: Coroutine[Any, Any, R]) -> Future[R]:
        """Start a coroutine; raises as `run` does."""
        if self.is_alive():  # otherwise a fork may have copied the lock while it was held
            with self._lock:
                if self._is_open:
                    return asyncio.run_coroutine_threadsafe(work, self._loop)
        work.close()
        raise ClientError(
            "the client is closed, use it inside 'with', in the process that opened it; "
            "nothing was sent",
            code="CLOSED",
        )

    def call_soon(self, function: Callable[..., object], *args: Any) -> bool:
        """Call a function in the thread; return False if that has stopped.

        Calls that wait together wake the thread once. None sees its caller's context variables.
        """
        if self.is_alive():
            with self._lock:
                if self._is_open:
                    self._inbox.append((function, args))
                    if len(self._inbox) == 1:
                        self._loop.call_soon_threadsafe(self._empty_inbox, context=Context())
                    return True
        return False

    def _empty_inbox(self) -> None:
        with self._lock:
            calls, self._inbox = self._inbox, []
        for function, args in calls:
            function(*args)


def is_own_thread() -> bool:
    """Tell whether the caller runs in the event loop of any `_Loop`."""
    return isinstance(asyncio._get_running_loop(), _EventLoop)


def interrupted() -> ClientError:
    """Return the error of a call that was under way when its loop stopped."""
    return ClientError(
        "the client was closed during the call; a write may or may not have happened",
        code="CLOSED",
        outcome_known=False,
    )
