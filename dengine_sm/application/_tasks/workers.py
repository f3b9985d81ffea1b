"""Runs attempts at tasks in a small pool of threads, and collects their outcomes."""

from __future__ import annotations

import asyncio
import decimal
import inspect
import logging
import os
import queue
import threading
import time
import traceback
from collections.abc import Awaitable, Callable
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

import attrs

from dengine_sm._base.greenlets import stay_in
from dengine_sm._base.loop_thread import loop_for_user
from dengine_sm._base.service_decimals import service_context
from dengine_sm._base.tracing import Carrier
from dengine_sm._base.unawaited import TASK_CALLS, Call, TaskCalls
from dengine_sm.application._model import spans
from dengine_sm.application._model.task_retry_delay import backoff_ms
from dengine_sm.application._model.tasks import (
    CURRENT,
    DEFERRED,
    FAILED,
    PARKED,
    MissingTaskError,
    PendingTask,
    PermanentError,
    code_in,
    is_edited,
    stored_call,
)
from dengine_sm.application._runtime import call_metrics
from dengine_sm.application._runtime.failure_log import FailureLog
from dengine_sm.application._tasks.crash_loop import ALONE_AFTER, PARKED_AFTER, TaskNote
from dengine_sm.application._types.copies import NewerDataError
from dengine_sm.application._types.passed_on import origins_for_task
from dengine_sm.application._types.record_origins import TASK_ORIGINS, arguments_in
from dengine_sm.application.failures import DeployPending

_Job: TypeAlias = tuple[Any, list[Any], Carrier]

AT_ONCE = 16
_ERROR_CHARACTERS = 500
_DROPPED = "it did not await %s, so that call never ran; await it, in a task that is async def"

logger = logging.getLogger("dengine_sm.application")


@attrs.define
class _Running:
    pending: PendingTask
    began_s: float
    timeout_s: float
    calls: TaskCalls
    awaited: Future[Any] | None = None
    is_queued: bool = False
    """Whether the task's coroutine has yet to begin; another task may be blocking the event loop.
    """
    is_missing: bool = False
    is_last: bool = False
    delays: tuple[timedelta, timedelta] | None = None
    """The first and the longest pause between the task's attempts, once its function is found."""

    def pause_ms(self) -> int:
        """Return the pause after this attempt has failed; 0 for the default back-off."""
        return backoff_ms(self.pending.failures, *self.delays) if self.delays else 0


class LoopBlockedError(Exception):
    """An async task has not begun within its timeout, which is no failure of its own."""


class _CopiedError(Exception):
    """Has the text and the traceback of a task's exception, but none of the task's objects."""

    def __init__(self, error: BaseException) -> None:
        super().__init__(_text(error))
        self.add_note("".join(traceback.format_exception(error)).rstrip())


class Attempts:
    """Runs one node's attempts at tasks in threads; it is made and called on the node's loop.

    Args:
        machine: the `Machine` class, whose commands may import the modules of tasks.
        on_outcome: called on the loop when there are new `outcomes`.
        note: the file that names the running tasks; None in a cluster, where the log names them.
    """

    def __init__(self, machine: object, on_outcome: Callable[[], None], note: Path | None) -> None:
        self._machine, self._note = machine, TaskNote(note)
        self._is_strict: bool = getattr(machine, "__is_strict__", False)
        self._decimal_context = service_context()
        self.signatures: list[list[Any]] = []
        """The stored signatures of tasks, as the runner has last read them."""
        self.missing: dict[Any, tuple[str, str]] = {}
        """The name of each task that this program cannot run, and the reason, by task key. Trying
        such a task does not count as an attempt.
        """
        self.keys: set[Any] = set()
        """The keys of the tasks that were given to `add`, until their outcomes are committed."""
        self.outcomes: dict[Any, tuple[str | None, int, int]] = {}
        """The outcome of each attempt that has ended and is not committed yet, by task key.

        An outcome has three items. The first is the error's text, or None after a success. The
        second is 0, or `DEFERRED`, `FAILED` or `PARKED` plus a code digest if the usual retry does
        not apply. The third is the pause before the next attempt, in ms.
        """
        self._failures = FailureLog()
        self.metrics = call_metrics.CallMetrics()
        self._on_outcome, self._loop = on_outcome, asyncio.get_running_loop()
        self._task_loop = self._loop
        """The event loop for async tasks. Under `connect` it is not the node's loop, so that these
        tasks cannot block the node.
        """
        self._waiting: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()
        self._running: dict[Any, _Running] = {}
        self._lock = threading.Lock()
        """The lock that guards the note and `_running`. It ensures that an attempt ends only once:
        in its own thread, or at its timeout.
        """
        self._threads, self._is_told, self._is_closed = 0, False, False

    def room(self) -> int:
        """Return how many more tasks could begin at once."""
        return AT_ONCE - self._unfinished()

    def _unfinished(self) -> int:
        return len(self.keys) - len(self.outcomes) - len(self.missing)

    def load_note(self, noted: list[list[Any]]) -> None:
        """Load the counts of process deaths per task that a cluster's nodes have committed."""
        with self._lock:
            self._note.load(noted)

    def note(self, running: dict[Any, int]) -> list[list[Any]]:
        """Return how often a process has died during each task, as a list to commit to the log.

        `running` has the code digest of each running task, by its key. Those that have not ended
        are charged one more death in advance, in case they kill this process.
        """
        with self._lock:
            ended = self.outcomes.keys() | self.missing.keys()
            return self._note.listed({k: code for k, code in running.items() if k not in ended})

    def has_died_in(self, key: Any) -> bool:
        """Tell whether a process has died during a task."""
        return key in self._note.deaths

    def suspects(self, find: Callable[[Any], list[Any] | None]) -> list[tuple[Any, list[Any]]]:
        """Return the tasks that may have killed the process, and so have to run alone."""
        found = []
        with self._lock:
            for key, (deaths, code) in [*self._note.deaths.items()]:
                if (stored := find(key)) is None or is_edited(stored, code):
                    self._note.forget(key)
                    self._note.flush()
                elif deaths >= ALONE_AFTER:
                    found.append((key, stored))
        return found

    def park_killers(self, suspects: list[tuple[Any, list[Any]]]) -> None:
        """Quarantine the tasks during which the process has died even when they ran alone."""
        for key, stored in suspects:
            deaths, code = self._note.deaths.get(key, (0, 0))
            if deaths >= PARKED_AFTER and key not in self.keys:
                self.keys.add(key)
                error = f"the process died {deaths} times while it ran"
                self.outcomes[key] = error, PARKED + code, 0
                report_parked(stored)

    def add(self, key: Any, stored: list[Any], trace: Carrier) -> None:
        """Attempt a task when a thread is free."""
        if noted := self._note.deaths.get(key):
            text = "the process has died while the task %s %s ran; it runs again%s"
            logger.warning(text, stored[2], stored[0], ", alone" * (noted[0] >= ALONE_AFTER))
        if not self._threads:
            with self._lock:
                self._note.open()
        self.keys.add(key)
        self._waiting.put((key, stored, trace))
        self._add_thread()

    def _add_thread(self) -> None:
        if self._threads < min(AT_ONCE, self._unfinished()):
            with suppress(RuntimeError):  # Python 3.12 starts no thread at exit.
                self._task_loop = loop_for_user()
                threading.Thread(target=self._serve, name="dengine-sm-task", daemon=True).start()
                self._threads += 1

    def forget(self, key: Any) -> None:
        """Drop an outcome that was committed."""
        del self.outcomes[key]
        self.keys.remove(key)

    def end_overdue(self) -> None:
        """Fail the attempts that are over their timeouts, and abandon their threads."""
        now_s = time.monotonic()
        for key, one in self._running.copy().items():
            # A coroutine that is queued on this very loop is about to begin, since the loop is not
            # blocked.
            is_next = one.is_queued and self._task_loop is self._loop
            if now_s - one.began_s > one.timeout_s and not is_next:
                error: Exception = TimeoutError(f"it ran for more than {one.timeout_s:g} s")
                if one.is_queued:
                    error = LoopBlockedError("another task blocks the event loop")
                if self._end(key, one, error):
                    self._threads -= 1
                    self._add_thread()
                    if one.awaited is not None:
                        one.awaited.cancel()

    def close(self) -> None:
        """Begin no more attempts, and cancel async tasks; other tasks run on in their threads."""
        with self._lock:
            self._is_closed = True
            self._note.close()
        for _ in range(self._threads):
            self._waiting.put(None)
        for one in self._running.copy().values():
            if one.awaited is not None:
                one.awaited.cancel()

    def _serve(self) -> None:
        pid = os.getpid()
        while (job := self._next_job()) and not self._is_closed:
            stay_in(pid)
            key, stored, trace = job
            one = PendingTask._of(key, stored)
            calls = TaskCalls(partial(self._report_late_drop, one))
            running = _Running(one, time.monotonic(), float("inf"), calls)
            self._running[key], error = running, None
            # A parked task needs no note, because its committed back-off already allows for a
            # crash.
            if running.pending.state != "parked":
                with self._lock:
                    if self._is_closed:
                        return
                    self._note.begin(key, code_in(stored))
            self._note.flush()
            try:
                with spans.of_task(one.name, one.id, one.failures + 1, trace):
                    self._call(key, running, stored)
            except BaseException as exc:
                error = exc
            if self._is_strict and calls.waiting and _may_have_forgotten(error):
                running.timeout_s = float("inf")  # the function has ended in time
                # The exception is copied, because it keeps the task's variables alive, and with
                # them the calls that were never awaited.
                error = None if error is None else _CopiedError(error)
                calls.settle()
            if not self._end(key, running, error):
                return

    def _next_job(self) -> _Job | None:
        """Return the next task for this thread, and wait for one if necessary.

        Before it waits, it writes the file that names the running tasks, so that the file no longer
        names this thread's last task. If a task is ready, the write at that task's start does this
        too.
        """
        try:
            return self._waiting.get_nowait()
        except queue.Empty:
            self._note.flush()
        return self._waiting.get()

    def _call(self, key: Any, running: _Running, stored: list[Any]) -> None:
        decimal.setcontext(self._decimal_context.copy())
        try:
            call = arguments_in(lambda _: stored_call(stored, self.signatures, self._machine), [])
        except MissingTaskError:
            running.is_missing = True
            raise
        task, arguments = call
        TASK_ORIGINS.set(origins_for_task(call))
        running.timeout_s = task.timeout.total_seconds()
        running.is_last = running.pending.failures + 1 >= (task.attempts or float("inf"))
        running.delays = task._delays
        CURRENT.set(running.pending)
        TASK_CALLS.set(running.calls)
        if inspect.isawaitable(result := task(**arguments)):
            self._await(key, running, result)

    def _await(self, key: Any, running: _Running, work: Awaitable[Any]) -> None:
        """Run a coroutine on the loop of the tasks, and wait for its end."""
        # A queue reports the end at once. A future would report it only in the loop's next
        # iteration, which other tasks may block.
        ended = queue.SimpleQueue[BaseException | None]()

        async def run() -> None:
            with self._lock:
                if self._running.get(key) is not running or self._is_closed:
                    # This attempt has ended already. Running it too would double the next attempt.
                    return
                running.began_s, running.is_queued = time.monotonic(), False
            try:
                await work
            except (Exception, SystemExit) as exc:  # `sys.exit` would end the event loop
                ended.put(exc)
            else:
                ended.put(None)

        running.is_queued = True
        running.awaited = asyncio.run_coroutine_threadsafe(run(), self._task_loop)
        running.awaited.add_done_callback(
            lambda done: ended.put(CancelledError() if done.cancelled() else done.exception())
        )
        error = ended.get()
        if running.is_queued and inspect.iscoroutine(work):
            work.close()
        try:
            if error is not None:
                raise error
        finally:
            # The error's traceback has this frame, and that cycle would keep the task's variables
            # alive.
            del error

    def _end(self, key: Any, running: _Running, error: BaseException | None) -> bool:
        """Record the outcome of an attempt; return False if the attempt has already ended."""
        error = self._judge_drops(running, error)
        text = None if error is None else _text(error)
        is_deferred = isinstance(error, DeployPending | NewerDataError | LoopBlockedError)
        is_final = not is_deferred and (running.is_last or isinstance(error, PermanentError))
        with self._lock:
            if self._running.get(key) is not running or self._is_closed:
                return False
            del self._running[key]
            self._note.forget(key)
            if running.is_missing:
                self.missing[key] = running.pending.name, str(error)
            elif error is None:
                self.outcomes[key] = None, 0, 0
            elif is_deferred:
                self.outcomes[key] = text, DEFERRED, 0
            else:
                self.outcomes[key] = text, FAILED * is_final, running.pause_ms()
        one = running.pending
        if error is not None:
            # The note is written first, because logging may take long, and a death meanwhile is not
            # this task's.
            self._note.flush()
        if not (is_deferred or running.is_missing):
            outcome = call_metrics.OK if error is None else call_metrics.FAILED
            self.metrics.add("task", one.name, outcome, time.monotonic() - running.began_s)
        if is_deferred:
            reason = "its turn" if isinstance(error, LoopBlockedError) else "a deploy"
            logger.info("the task %s %s waits for %s: %s", one.name, one.id, reason, error)
        elif error is not None and not running.is_missing:
            message = f"the task %s %s has failed{' for good' * is_final}, attempt %d: %r"
            self._failures.add(error, message, one.name, one.id, one.failures + 1, text)
        if not self._is_told:
            self._is_told = True
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._tell)
        return True

    def _judge_drops(self, running: _Running, error: BaseException | None) -> BaseException | None:
        """Log the calls that an attempt made and never awaited; return the attempt's final error.

        In strict mode, a command that the task forgot to await is not logged. The result is then a
        `PermanentError`, so that the task is not retried.
        """
        for call in dict.fromkeys(running.calls.end()):
            if self._is_strict and call.is_command and _may_have_forgotten(error):
                cause, error = error, PermanentError(_DROPPED % call.text)
                error.__cause__ = cause
            else:
                self._log_drop(running.pending, call)
        return error

    def _report_late_drop(self, task: PendingTask, call: Call) -> None:
        """Have the event loop log a call that is found unawaited after its task's attempt ended.

        The garbage collector calls this, and may have interrupted the logging code itself.
        """
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._log_drop, task, call)

    def _log_drop(self, task: PendingTask, call: Call) -> None:
        text = f"the task %s %s has dropped a call: {_DROPPED}"
        self._failures.add(
            RuntimeWarning(f"{call.text} was never awaited"), text, task.name, task.id, call.text
        )

    def _tell(self) -> None:
        self._is_told = False
        self._on_outcome()


def report_parked(stored: list[Any]) -> None:
    """Log that a task is parked."""
    logger.error(
        "the task %s %s is parked, because the process died whenever it ran. It is retried with a "
        "back-off of up to a day, and when a node starts with that function edited; or use "
        "'dengine-sm tasks retry' or 'cancel'",
        *(stored[2], stored[0]),
    )


def _may_have_forgotten(error: BaseException | None) -> bool:
    """Tell whether the way an attempt ended suggests that the task forgot an `await`.

    It does if the attempt returned, or if it failed by using a coroutine as a call's result. An
    error shows that misuse only in its text, which names the type of the value. After any other
    error, even a correct task leaves behind the calls that it has not yet awaited.
    """
    if isinstance(error, BaseExceptionGroup):
        return any(map(_may_have_forgotten, error.exceptions))
    return isinstance(error, _CopiedError | None) or "coroutine" in _text(error).lower()


def _text(error: BaseException) -> str:
    if isinstance(error, _CopiedError):
        return str(error)
    text = type(error).__name__
    with suppress(Exception):
        text += f": {error}"
    return text[:_ERROR_CHARACTERS].encode(errors="replace").decode()
