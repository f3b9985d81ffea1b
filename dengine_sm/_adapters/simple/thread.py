"""The one thread that runs the code of a `SimpleStateMachine`, one call at a time.

A local query is the exception: its caller runs it in its own thread, while the machine's thread has
to wait. That caller is called a *guest*.
"""

from __future__ import annotations

import asyncio
import os
import queue
import threading
import time
from collections.abc import Callable
from contextvars import ContextVar, copy_context
from typing import Any, TypeAlias, TypeVar

from dengine_sm._base.concurrency.greenlets import is_patched, stay_in
from dengine_sm._base.concurrency.handoff import Handoff, result_of
from dengine_sm._base.concurrency.own_threads import claim
from dengine_sm._base.concurrency.threads import start_in_empty_context
from dengine_sm._base.reporting.short_traceback import one_line
from dengine_sm.errors import CorruptionError, NotRunningError, StorageError

T = TypeVar("T")
Answer: TypeAlias = Callable[[bytes], bytes]
Reply: TypeAlias = Callable[[Any], object]
"""A callback that gets what a queued function returned or raised; it must not block or raise."""
OWNER = ContextVar[object]("owner", default=None)
"""Identifies the primary worker that starts machines in this context; `connect` sets it.

`connect` uses this to refuse a call that a machine's code makes to its own node, because that call
would wait for itself.
"""

_BRIEF_S = 0.001
"""How long `MachineThread.run` blocks its event loop for a result, before it awaits the result."""


class _Current(threading.local):
    owner: Any = None
    """The worker of `connect` that has started the machine whose thread this is; else None.

    Unlike the context variable `OWNER`, from which it is copied, no other thread inherits it. A
    guest has it too.
    """
    guest_of: MachineThread | None = None
    """The machine's thread in whose place this thread runs a local query; else None."""


current = _Current()


def _separate_greenlets() -> None:
    """Give each greenlet its own `current`, if gevent has patched `threading` since the import.

    All greenlets would otherwise count as the machine's thread, as under `gunicorn --preload`.
    """
    if not isinstance(current, threading.local) and _Current.owner is None:
        storage = threading.local()
        for name in _Current.__annotations__:
            setattr(_Current, name, _stored_in(storage, name))


def _stored_in(own: threading.local, name: str) -> property:
    return property(lambda _: getattr(own, name, None), lambda _, value: setattr(own, name, value))


class MachineThread:
    """Runs a machine's functions in one thread, in the order in which they were queued.

    Unlike an executor, it keeps working while the process exits.

    Args:
        name: the machine's name, for error messages.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._lock = threading.RLock()
        self._turn = threading.RLock()
        """The thread or a guest holds this lock during a call."""
        self._next = threading.RLock()
        """The thread or a guest holds this lock while it awaits `_turn`.

        Python's locks are not fair: with only `_turn`, its holder could take it again and again.
        """
        self._thread: threading.Thread | None = None
        self.is_started = False
        self.failure: BaseException | None = None
        """The exception that `apply` has raised, or None.

        While it is set, all calls are refused until the next start, because the state may hold half
        a command (APPLY-3).
        """

    @property
    def is_current(self) -> bool:
        """Whether the caller runs in the machine's thread, or is its guest."""
        return current.guest_of is self or threading.current_thread() is self._thread

    def start(self) -> None:
        """Start the thread, and accept calls."""
        _separate_greenlets()
        self._calls: queue.SimpleQueue[tuple[Callable[[], object], Reply] | None]
        self._calls = queue.SimpleQueue()
        self._owner = OWNER.get()
        self._thread = threading.Thread(
            target=self._serve, args=[self._calls], name="dengine-sm-machine", daemon=True
        )
        claim(self._thread)
        start_in_empty_context(self._thread)
        self.is_started = True

    def stop(self, last: Callable[[], object]) -> None:
        """Refuse the calls that are still queued, run `last` in the thread, and end the thread."""
        with self._lock:  # so that no other call is queued after `last`
            was_started, self.is_started = self.is_started, False
        if was_started and (thread := self._thread):
            outcomes: list[object] = []
            self._calls.put((last, outcomes.append))
            self._calls.put(None)
            thread.join()
            self.failure = None
            result_of(outcomes[0])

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
        return result_of(outcomes.get())

    def call_as_guest(self, answer: Answer, query: bytes, end_s: float) -> bytes | None:
        """Answer a query in the caller's thread, while no other call of the machine runs.

        The caller must not be a machine's own code. The result is None if the machine is still busy
        at `end_s`, a deadline in `time.monotonic` seconds.
        """
        if self._calls.empty() and (result := self._in_turn(answer, query, 0.0)) is not None:
            return result

        # The guest first waits in the queue, so that it overtakes no earlier call. If guests waited
        # only for the lock, two busy guests would hand it to each other after every query.
        reached: queue.SimpleQueue[object] = queue.SimpleQueue()
        self.begin(lambda: None, reached.put)
        try:
            reached.get(timeout=_left_s(end_s))
        except queue.Empty:
            return None
        return self._in_turn(answer, query, end_s)

    def _in_turn(self, answer: Answer, query: bytes, end_s: float) -> bytes | None:
        # Ctrl-C may come just after `acquire` has returned, so this code cannot know whether it
        # holds a lock. It therefore always releases both locks, and ignores the error for a lock
        # that it does not hold. It avoids `suppress`, since Ctrl-C may also come on entering any
        # Python function.
        try:
            current.owner = self._owner
            current.guest_of = self
            try:
                is_next = self._next.acquire(True, end_s and _left_s(end_s))
                has_turn = is_next and self._turn.acquire(True, end_s and _left_s(end_s))
            finally:
                try:  # noqa: SIM105 - see above
                    self._next.release()
                except RuntimeError:
                    pass

            if not has_turn:
                return None

            self.require_running()
            return self._context.run(answer, query)
        finally:
            try:
                self._turn.release()
            except RuntimeError:
                pass
            finally:
                current.owner = current.guest_of = None

    async def run(self, function: Callable[[], T]) -> T:
        """Run a function in the machine's thread, and await its result.

        A cancelled caller still waits for the function to end, because the caller may next delete
        the files that the function uses (SNAP-5).
        """
        handoff: Handoff[T] = Handoff()
        self.begin(function, handoff.reply)
        if not handoff.block(_BRIEF_S):
            try:
                await handoff.wait()
            except asyncio.CancelledError:
                await handoff.wait()
                raise
        return handoff.result()

    def _serve(self, calls: queue.SimpleQueue[tuple[Callable[[], object], Reply] | None]) -> None:
        pid = os.getpid()
        current.owner = self._owner
        while call := calls.get():
            with self._next:
                self._turn.acquire()

            # Under gevent, a forked child has a copy of this thread, so the pid is checked. It is
            # not read without gevent, because the kit would blame that read on `apply` (DET-2).
            if is_patched():
                stay_in(pid)

            try:
                outcome = call[0]()
            except BaseException as exc:
                outcome = exc

            # Guests run in a copy of this thread's context, so that they get the same settings,
            # such as the rounding of `decimal`.
            self._context = copy_context()
            self._turn.release()
            call[1](outcome)
            del call, outcome  # an idle thread must not keep a large chunk alive


def _left_s(end_s: float) -> float:
    return max(0.0, end_s - time.monotonic())
