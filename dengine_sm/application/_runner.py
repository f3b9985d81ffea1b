"""Runs the tasks that committed commands have stored, and commits their outcomes."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from itertools import chain, islice
from typing import Any

from dengine_sm.application._tasks import (
    CURRENT,
    LEASE_MS,
    PendingTask,
    Tasks,
    stored_call,
)
from dengine_sm.application.effects import TASK_REPORT
from dengine_sm.application.state import ApplicationState
from dengine_sm.application.watchdog import in_daemon
from dengine_sm.codec import encode
from dengine_sm.contract import EvaluationHost
from dengine_sm.errors import DEngineError
from dengine_sm.storage.overlay import Overlay
from dengine_sm.storage.store import engine_errors

_AT_ONCE = 16
_READ_AHEAD = 256
_POLL_S = 0.5
_FINISH_S = 2.0
_ERROR_CHARACTERS = 500

logger = logging.getLogger("dengine_sm.application")


class TaskRunner:
    """The runner of one node. In a cluster, the node with a lease in the state runs all tasks.

    Args:
        host: of the node's evaluator.
        commit: evaluates and commits a request of the node's own.
    """

    def __init__(self, host: EvaluationHost, commit: Callable[[bytes], Awaitable[object]]) -> None:
        self._host, self._commit = host, commit
        self._attempts: dict[Any, asyncio.Task[None]] = {}
        """By the key of their task, until their outcomes are committed."""
        self._outcomes: dict[Any, str | None] = {}
        self._next_new = 0
        self._room = asyncio.Semaphore(_AT_ONCE)
        self._wake, self._is_idle = asyncio.Event(), asyncio.Event()
        self._is_finishing = False

    async def run(self) -> None:
        """Start tasks as they become due, until it is cancelled."""
        try:
            while True:
                self._wake.clear()
                try:
                    if self._start_due() or self._outcomes:
                        await self._report()
                        continue
                except DEngineError as exc:
                    logger.debug("tasks are postponed: %s", exc)
                    await asyncio.sleep(_POLL_S)
                    continue
                if self._is_finishing and not self._attempts:
                    self._is_idle.set()
                timer = asyncio.get_running_loop().call_later(_POLL_S, self._wake.set)
                await self._wake.wait()
                timer.cancel()
        finally:
            for attempt in self._attempts.values():
                attempt.cancel()

    async def finish(self) -> None:
        """Give the tasks that have begun a moment to end, so that a restart repeats few."""
        self._is_finishing = True
        self._wake.set()
        with suppress(TimeoutError):
            async with asyncio.timeout(_FINISH_S):
                await self._is_idle.wait()

    def _start_due(self) -> bool:
        """Start what this node may run; return whether it has to take or renew the lease."""
        state: ApplicationState = self._host.machine().state
        state.on_tasks = self._wake.set
        if self._is_finishing or not state.has_tasks():
            return False
        now_ms = max(self._host.stamp()[1], state.progress.elapsed_ms)
        with state.pinned() as view, engine_errors(state.directory, "read"):
            tasks = Tasks(Overlay(view))
            due = [*islice(self._due(tasks, now_ms), _READ_AHEAD - len(self._attempts))]
            holder, until_ms = tasks.runner()
        node = self._host.node
        if node and (holder != node or until_ms <= now_ms):
            return until_ms <= now_ms and bool(due or self._attempts)
        for key, stored in due:
            self._attempts[key] = asyncio.create_task(self._attempt(key, stored))
            self._next_new = key + 1 if type(key) is int else self._next_new
        return bool(node and self._attempts and until_ms - now_ms < LEASE_MS // 2)

    def _due(self, tasks: Tasks, now_ms: int) -> Iterator[tuple[Any, list[Any]]]:
        """Yield new tasks, and some of those that fail, which must leave room for the former."""
        failing = islice(tasks.failing.range(None, (now_ms + 1,)), _AT_ONCE // 2)
        retries = (row for row in failing if row[0] not in self._attempts)
        return chain(retries, tasks.new.range(self._next_new))

    async def _attempt(self, key: Any, stored: list[Any]) -> None:
        pending, error = PendingTask._of(stored), None
        CURRENT.set(pending)
        async with self._room:
            try:
                await _call(stored)
            except (Exception, SystemExit, asyncio.CancelledError) as exc:
                if (own := asyncio.current_task()) and own.cancelling():
                    raise
                error = _text(exc)
                logger.warning(
                    "the task %s %s has failed, attempt %d: %r",
                    *(pending.name, pending.id, pending.failures + 1, error),
                    exc_info=None if pending.failures else exc,
                )
        self._outcomes[key] = error
        self._wake.set()

    async def _report(self) -> None:
        outcomes = [*self._outcomes.items()]
        await self._commit(TASK_REPORT + encode([self._host.node, outcomes]))
        for key, _ in outcomes:
            del self._outcomes[key], self._attempts[key]


async def _call(stored: list[Any]) -> None:
    task, arguments = stored_call(*stored[1:4])
    seconds = task.timeout.total_seconds()
    try:
        async with asyncio.timeout(seconds) as limit:
            if inspect.iscoroutinefunction(task.function):
                result = task(**arguments)
            else:
                call = partial(copy_context().run, partial(task, **arguments))
                result = await in_daemon(call, "dengine-sm-task")
            if inspect.isawaitable(result):  # also that of a decorator
                await result
    except TimeoutError:
        if limit.expired():
            raise TimeoutError(f"it ran for more than {seconds:g} s") from None
        raise


def _text(error: BaseException) -> str:
    text = type(error).__name__
    with suppress(Exception):
        text += f": {error}"
    return text[:_ERROR_CHARACTERS].encode(errors="replace").decode()
