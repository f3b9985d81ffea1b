"""The one thread that runs the code of a `SimpleStateMachine`, one call at a time."""

from __future__ import annotations

import asyncio
import os
import queue
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, TypeAlias, TypeVar

from dengine_sm._base.greenlets import is_patched, stay_in
from dengine_sm._base.loop_thread import is_own_thread
from dengine_sm._base.short_traceback import one_line
from dengine_sm.errors import CorruptionError, NotRunningError, StorageError

T = TypeVar("T")
Reply: TypeAlias = Callable[[Any], object]
"""Gets what a function has returned or raised. It must neither block nor raise."""
OWNER = ContextVar[object]("owner", default=None)
"""Identifies the host of the machines that are started in this context; `connect` sets it."""

_BRIEF_S = 0.001
"""Our own event loops block so long for an outcome: waking a loop costs more than most calls."""


class _Current(threading.local):
    owner: Any = None
    """In a machine's thread, the `OWNER` at its start. No other thread inherits it."""


current = _Current()


class MachineThread:
    """Runs functions in order. Unlike an executor, it still works while the process exits.

    Args:
        name: of the machine, for errors.
    """

    def __init__(self, name: str) -> None:
        self._name, self._lock = name, threading.RLock()
        self._thread: threading.Thread | None = None
        self.is_started = False
        self.failure: BaseException | None = None
        """Ends all calls until the next start: the state may hold half a command (APPLY-3)."""

    @property
    def is_current(self) -> bool:
        """Whether the caller runs in this thread."""
        return threading.current_thread() is self._thread

    def start(self) -> None:
        """Accept calls."""
        self._calls: queue.SimpleQueue[tuple[Callable[[], object], Reply] | None]
        self._calls = queue.SimpleQueue()
        self._thread = threading.Thread(
            target=self._serve,
            args=[self._calls, OWNER.get()],
            name="dengine-sm-machine",
            daemon=True,
        )
        self._thread.start()
        self.is_started = True

    def stop(self, last: Callable[[], object]) -> None:
        """Refuse the calls that wait, and run a last function."""
        with self._lock:  # no call is queued after the last one
            was_started, self.is_started = self.is_started, False
        if was_started and (thread := self._thread):
            outcomes: list[object] = []
            self._calls.put((last, outcomes.append))
            self._calls.put(None)
            thread.join()
            self.failure = None
            _result(outcomes[0])

    def require_running(self) -> None:
        """Raise if the machine is stopped, or has failed."""
        if not self.is_started:
            raise NotRunningError(f"{self._name} is stopped")
        if (failure := self.failure) is not None:
            error = CorruptionError if isinstance(failure, StorageError) else NotRunningError
            raise error(f"{self._name} has failed: {one_line(failure)}") from failure

    def begin(self, function: Callable[[], object], reply: Reply) -> None:
        """Queue a function; the thread gives its outcome to `reply`."""

        def checked() -> object:
            self.require_running()  # an earlier call may have failed while this one waited
            return function()

        with self._lock:
            self.require_running()
            self._calls.put((checked, reply))

    def call(self, function: Callable[[], T]) -> T:
        """Run a function in the thread, and block until it has returned."""
        if self.is_current:
            return function()
        outcomes: queue.SimpleQueue[T] = queue.SimpleQueue()
        self.begin(function, outcomes.put)
        return _result(outcomes.get())

    async def run(self, function: Callable[[], T]) -> T:
        """Wait for the thread, also when cancelled: the caller may delete its files (SNAP-5)."""
        loop = asyncio.get_running_loop()
        outcomes: queue.SimpleQueue[T] = queue.SimpleQueue()
        # Under gevent, a request could fork during the wait, and its child would end the turn.
        may_block = is_own_thread() and not is_patched()
        done, is_awaited = asyncio.Event(), not may_block

        def reply(outcome: T) -> None:
            outcomes.put(outcome)
            if is_awaited:
                with suppress(RuntimeError):  # the event loop is closed
                    loop.call_soon_threadsafe(done.set)

        self.begin(function, reply)
        if may_block:
            with suppress(queue.Empty):  # put back, because the outcome may be this very error
                outcomes.put(outcomes.get(timeout=_BRIEF_S))
            is_awaited = True  # before the check, so that a later reply wakes the loop
            if not outcomes.empty():
                return _result(outcomes.get())
        try:
            await done.wait()
        except asyncio.CancelledError:
            await done.wait()
            raise
        return _result(outcomes.get())

    @staticmethod
    def _serve(
        calls: queue.SimpleQueue[tuple[Callable[[], object], Reply] | None], owner: object
    ) -> None:
        pid, current.owner = os.getpid(), owner
        while call := calls.get():
            if is_patched():  # otherwise the kit would blame `apply` for reading the pid (DET-2)
                stay_in(pid)
            try:
                outcome = call[0]()
            except BaseException as exc:
                outcome = exc
            call[1](outcome)
            del call, outcome  # an idle thread must not keep a large chunk alive


def _result(outcome: T) -> T:
    if isinstance(outcome, BaseException):
        raise outcome
    return outcome
