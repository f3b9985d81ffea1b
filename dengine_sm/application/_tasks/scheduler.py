"""Runs the tasks that committed commands have stored, and commits their outcomes."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from itertools import chain, islice
from typing import Any

from dengine_sm._base.codec import encode
from dengine_sm.application._containers.layout import TASK_SIGNATURES
from dengine_sm.application._model.tasks import (
    LEASE_MS,
    TASK_REPORT,
    Tasks,
    defined_tasks,
    state_of,
)
from dengine_sm.application._runtime.state import ApplicationState
from dengine_sm.application._tasks.workers import AT_ONCE, Attempts
from dengine_sm.contract import EvaluationContext
from dengine_sm.errors import DEngineError
from dengine_sm.storage._overlay import Overlay
from dengine_sm.storage._store import engine_errors

_READ_AHEAD = 256
_POLL_S = 0.5
_FINISH_S = 2.0

logger = logging.getLogger("dengine_sm.application")


class TaskRunner:
    """The runner of one node. In a cluster, the node with a lease in the state runs all tasks.

    Args:
        context: the same that the node's evaluator has.
        commit: evaluates and commits a request of the node's own.
    """

    def __init__(
        self, context: EvaluationContext, commit: Callable[[bytes], Awaitable[object]]
    ) -> None:
        self._context, self._commit = context, commit
        self._wake, self._is_idle = asyncio.Event(), asyncio.Event()
        self._attempts = Attempts(
            context.machine().state.newest, self._wake.set, context.directory / "TASKS"
        )
        self._waiting: dict[Any, str] = {}
        """The names of the tasks that wait for other code, by their keys."""
        self._signatures: bytes | None = None
        self._warned: set[str] = set()
        self._defined = defined_tasks()
        self._next_new = 0
        self._retries: list[tuple[Any, list[Any]]] = []
        """The quarantined task that the next report announces, if any."""
        self._is_finishing = False

    async def run(self) -> None:
        """Start tasks as they become due, until it is cancelled."""
        try:
            while True:
                self._wake.clear()
                self._attempts.end_overdue()
                self._set_missing_aside()
                try:
                    if self._start_due() or self._attempts.outcomes:
                        await self._report()
                        continue
                except DEngineError as exc:
                    logger.debug("tasks are postponed: %s", exc)
                    await asyncio.sleep(_POLL_S)
                    continue
                if self._is_finishing and not self._attempts.keys:
                    self._is_idle.set()
                timer = asyncio.get_running_loop().call_later(_POLL_S, self._wake.set)
                await self._wake.wait()
                timer.cancel()
        finally:
            self._attempts.close()

    async def finish(self) -> None:
        """Give the tasks that have begun a moment to end, so that a restart repeats few."""
        self._is_finishing = True
        self._wake.set()
        with suppress(TimeoutError):
            async with asyncio.timeout(_FINISH_S):
                await self._is_idle.wait()

    def _set_missing_aside(self) -> None:
        """Skip the tasks that this program lacks, until it imports more. They hold no lease."""
        attempts = self._attempts
        for key in [*attempts.missing]:
            self._waiting[key], reason = attempts.missing.pop(key)
            attempts.keys.remove(key)
            if self._waiting[key] not in self._warned:
                self._warned.add(self._waiting[key])
                logger.warning("a task waits for code that can run it: %s", reason)
        if self._waiting and self._defined != (defined := defined_tasks()):
            self._defined, self._next_new = defined, 0
            self._waiting.clear()

    def _start_due(self) -> bool:
        """Start what this node may run; return whether it has to report, as for the lease."""
        state: ApplicationState = self._context.machine().state
        state.on_tasks, state.waiting_tasks = self._wake.set, self._waiting
        if self._is_finishing or not state.has_tasks():
            return False
        now_ms = max(self._context.stamp()[1], state.progress.elapsed_ms)
        with state.pinned() as view, engine_errors(state.directory, "read"):
            tasks = Tasks(Overlay(view))
            due = [*islice(self._due(tasks, now_ms), _READ_AHEAD - len(self._attempts.keys))]
            suspects = self._attempts.suspects(lambda key: tasks.table_of(key).get(key))
            retries = tasks.due_in_quarantine(now_ms)
            holder, until_ms = tasks.runner()
            if (header := view.get(TASK_SIGNATURES)) != self._signatures:  # they only grow
                self._signatures, self._attempts.signatures = header, tasks.signatures()
        if suspects:
            self._attempts.park_killers(suspects)
            due = [] if self._attempts.keys else suspects[:1]
        node = self._context.node
        if node and (holder != node or until_ms <= now_ms):
            return until_ms <= now_ms and bool(due or retries or self._attempts.keys)
        for key, stored in due:
            self._attempts.add(key, stored)
            if type(key) is int and not suspects:  # these run out of order
                self._next_new = key + 1
        if retries and not suspects and "parked" not in map(state_of, self._attempts.keys):
            self._retries = retries
            return True
        return bool(node and self._attempts.keys and until_ms - now_ms < LEASE_MS // 2)

    def _due(self, tasks: Tasks, now_ms: int) -> Iterator[tuple[Any, list[Any]]]:
        """Yield new tasks, and some of those that fail, which must leave room for the former."""
        failing = (
            one for one in tasks.failing.range(None, (now_ms + 1,)) if one[0] not in self._waiting
        )
        rows = chain(islice(failing, AT_ONCE // 2), tasks.new.range(self._next_new))
        return (row for row in rows if row[0] not in self._attempts.keys)

    async def _report(self) -> None:
        outcomes = [(key, *one) for key, one in self._attempts.outcomes.copy().items()]
        # The next back-off is committed before a retry begins, since that may kill the process.
        retries, self._retries = self._retries, []
        announced = [(key, stored[5], key[0]) for key, stored in retries]
        await self._commit(TASK_REPORT + encode([self._context.node, outcomes + announced]))
        for key, stored in retries:
            self._attempts.add(key, stored)
        for key, *_ in outcomes:
            self._attempts.forget(key)
