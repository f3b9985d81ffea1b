"""Runs the tasks that committed commands have stored, and commits their outcomes."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import islice
from typing import Any

from dengine_sm._base import tracing
from dengine_sm._base.ticks import until_tick
from dengine_sm.application._containers.layout import TASK_SIGNATURES
from dengine_sm.application._model.tasks import (
    FAILED,
    Tasks,
    defined_tasks,
    state_of,
)
from dengine_sm.application._runtime.state import ApplicationState
from dengine_sm.application._tasks.backlog import Backlog
from dengine_sm.application._tasks.lease import TaskLease
from dengine_sm.application._tasks.quarantine import Quarantine
from dengine_sm.application._tasks.reports import Reports
from dengine_sm.application._tasks.workers import Attempts
from dengine_sm.contract import EvaluationContext
from dengine_sm.errors import DEngineError
from dengine_sm.storage._overlay import Overlay
from dengine_sm.storage._store import engine_errors

_READ_AHEAD = 256
_POLL_S = 0.5
_FINISH_S = 2.0

logger = logging.getLogger("dengine_sm.application")


class TaskRunner:
    """Runs the stored tasks for one node, and commits their outcomes.

    In a cluster, one node runs all tasks: the holder of the task lease, which is stored in the
    state.

    Args:
        context: the evaluator's view of the node.
        commit: evaluates and commits a request of the node's own.
    """

    def __init__(
        self, context: EvaluationContext, commit: Callable[[bytes], Awaitable[object]]
    ) -> None:
        self._context, self._commit = context, commit
        self._wake, self._is_idle = asyncio.Event(), asyncio.Event()
        note = None if context.node else context.directory / "TASKS"
        self._attempts = Attempts(context.machine().state.newest, self._wake.set, note)
        self._waiting: dict[Any, str] = {}
        """The names of the tasks that this program cannot run, by task key. They wait for a node or
        a deploy that has their code.
        """
        self._signatures: bytes | None = None
        self._warned: set[str] = set()
        self._defined = defined_tasks()
        self._backlog = Backlog(self._attempts, self._waiting)
        self._quarantine = Quarantine(self._attempts)
        self._traces: dict[Any, tracing.Carrier] = {}
        """The trace contexts of the tasks that are about to begin, by their keys."""
        self._is_finishing = self._has_tasks = False
        self._finish_s = math.inf
        self._lease = TaskLease(context, self._now_ms, self._has_due)
        self._reports = Reports(context.node, self._attempts, self._lease, self._quarantine)

    async def run(self) -> None:
        """Start tasks as they become due, until it is cancelled."""
        try:
            while True:
                self._wake.clear()
                self._attempts.end_overdue()
                self._set_missing_aside()
                try:
                    await self._lease.watch()
                    if self._start_due() or self._attempts.outcomes:
                        with self._reports.next(self._traces) as report:
                            await self._commit(report)
                        continue
                except DEngineError as exc:
                    logger.debug("tasks are postponed: %s", exc)
                    await asyncio.sleep(_POLL_S)
                    continue
                if not self._attempts.keys:
                    self._is_idle.set()
                await self._pause()
        finally:
            self._attempts.close()

    async def _pause(self) -> None:
        """Wait until woken, or until the next poll.

        Without tasks it polls less often. A commit that adds a task wakes the runner, so only a
        rebuilt state can bring tasks unnoticed.
        """
        pause_s = until_tick(_POLL_S * (1 if self._has_tasks or self._attempts.keys else 4))
        timer = asyncio.get_running_loop().call_later(pause_s, self._wake.set)
        await self._wake.wait()
        timer.cancel()
        if not self._has_tasks:
            self._lease.note_no_tasks()

    async def wait_idle(self) -> float:
        """Wait until no task runs or is due; return the elapsed time of the next retry."""
        self._is_idle.clear()
        self._wake.set()
        await self._is_idle.wait()
        with self._context.machine().state.pinned() as view:
            later = Tasks(Overlay(view)).failing.range((self._context.stamp()[1] + 1,), (FAILED,))
            return next((float(key[0]) for key, _ in later), math.inf)

    async def finish(self) -> None:
        """Give running tasks a moment to end, so that a restart has to repeat few of them."""
        if not self._is_finishing:  # a repeated call grants no more time
            self._is_finishing, self._finish_s = True, time.monotonic() + _FINISH_S
        self._is_idle.clear()
        self._wake.set()
        with suppress(TimeoutError):
            async with asyncio.timeout(self._finish_s - time.monotonic()):
                await self._is_idle.wait()
        if self._lease.is_held and (
            self._quarantine.announced or self._lease.end_ms() > self._context.stamp()[1]
        ):
            # An orderly stop must not count as a death during the running tasks. The node keeps the
            # lease while a task may still be running.
            self._quarantine.announced.clear()
            self._lease.gives_up = not self._attempts.keys
            with suppress(DEngineError):
                await self._commit(self._reports.request([]))

    def _set_missing_aside(self) -> None:
        """Set aside the tasks whose functions this program lacks, until it defines more tasks.

        The node does not keep the task lease for them, so that another node can try them.
        """
        attempts = self._attempts
        for key in [*attempts.missing]:
            self._waiting[key], reason = attempts.missing.pop(key)
            attempts.keys.remove(key)
            self._quarantine.announced.pop(key, None)
            self._lease.note_missing_code()
            if self._waiting[key] not in self._warned:
                self._warned.add(self._waiting[key])
                logger.warning("a task waits for code that can run it: %s", reason)
        if self._waiting and self._defined != (defined := defined_tasks()):
            self._defined, self._backlog.next_new = defined, 0
            self._waiting.clear()

    def _has_due(self) -> bool:
        state: ApplicationState = self._context.machine().state
        with state.pinned() as view, engine_errors(state.directory, "read"):
            tasks, now_ms = Tasks(Overlay(view)), self._now_ms()
            return bool(self._attempts.keys or tasks.due_in_quarantine(now_ms)) or any(
                self._backlog.due(tasks, now_ms)
            )

    def _now_ms(self) -> int:
        state: ApplicationState = self._context.machine().state
        return max(self._context.stamp()[1], state.progress.elapsed_ms)

    def _start_due(self) -> bool:
        """Start the due tasks that this node may run; return whether a report is needed.

        A report is the request that `run` commits to the log. It is needed to take, renew or
        give up the task lease, and to record tasks before they begin, in case they kill the
        process.
        """
        state: ApplicationState = self._context.machine().state
        state.on_tasks, state.waiting_tasks = self._wake.set, self._waiting
        # These are set each time, because a rebuild replaces the state.
        self._attempts.metrics = state.metrics
        self._has_tasks = state.has_tasks()
        if self._is_finishing or not (self._has_tasks and (state.runs_jobs or self._lease.is_held)):
            return False
        now_ms = self._now_ms()
        with state.pinned() as view, engine_errors(state.directory, "read"):
            tasks = Tasks(Overlay(view))
            # Signatures are only added, so an unchanged header means that none is new.
            if (header := view.get(TASK_SIGNATURES)) != self._signatures:
                self._signatures, self._attempts.signatures = header, tasks.signatures()
            due = [
                *islice(self._backlog.due(tasks, now_ms), _READ_AHEAD - len(self._attempts.keys))
            ]
            retries, node, lease = tasks.due_in_quarantine(now_ms), self._context.node, self._lease
            if lease.end_ms() <= now_ms:
                if claims := lease.claim():
                    self._quarantine.prepare_lease(tasks, due, lease.is_held)
                return claims
            renews = bool(self._attempts.keys) and lease.needs_renewal()
            if node and (not state.runs_jobs or lease.is_handing_over(tasks, view, self._waiting)):
                lease.gives_up = not self._attempts.keys
                return lease.gives_up or renews
            due, has_suspects = self._quarantine.without_suspects(tasks, due)
            noted = tasks.deaths() if node else []
            if tracing.is_on():
                self._traces = {key: tasks.trace_of(one[0]) for key, one in due + retries}
        for key, stored in due:
            if (
                node
                and key not in self._quarantine.announced
                and self._quarantine.needs_announcement(key)
            ):
                break
            self._attempts.add(key, stored, self._traces.get(key, {}))
            # Tasks that may have killed the process run out of order, so they do not move this
            # position.
            if type(key) is int and not has_suspects:
                self._backlog.next_new = key + 1
        if retries and not has_suspects and "parked" not in map(state_of, self._attempts.keys):
            self._quarantine.retries = retries
            return True
        if not node:
            return False
        self._quarantine.announce(due)
        return renews or self._attempts.note(self._quarantine.announced) != noted
