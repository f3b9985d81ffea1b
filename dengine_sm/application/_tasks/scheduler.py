"""Runs the tasks that committed commands have stored, and commits their outcomes."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from itertools import chain, islice
from typing import Any, TypeAlias

from dengine_sm._base import tracing
from dengine_sm._base.codec import encode
from dengine_sm._base.ticks import until_tick
from dengine_sm.application._containers.layout import TASK_SIGNATURES
from dengine_sm.application._model.tasks import (
    FAILED,
    TASK_REPORT,
    Tasks,
    code_in,
    defined_tasks,
    state_of,
)
from dengine_sm.application._runtime.state import ApplicationState
from dengine_sm.application._tasks.lease import TaskLease
from dengine_sm.application._tasks.workers import AT_ONCE, Attempts
from dengine_sm.contract import EvaluationContext
from dengine_sm.errors import DEngineError
from dengine_sm.storage._overlay import Overlay
from dengine_sm.storage._store import engine_errors

_Due: TypeAlias = list[tuple[Any, list[Any]]]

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
        self._next_new = 0
        self._retries: list[tuple[Any, list[Any]]] = []
        """The quarantined task that is about to be retried, as a list of at most one key and row.
        The retry may kill the process, so it begins only after the time of the next retry is
        committed.
        """
        self._traces: dict[Any, tracing.Carrier] = {}
        """The trace contexts of the tasks that are about to begin, by their keys."""
        self._is_finishing = self._has_tasks = False
        self._finish_s = math.inf
        self._inherited: set[Any] = set()
        """The keys of the tasks that were due when this node took the task lease. One of them may
        have killed the previous holder.
        """
        self._announced: dict[Any, int] = {}
        """The tasks that this node records in the log as running, so that the next holder of the
        task lease can tell which tasks may have killed this process. It maps each task's key to the
        digest of its code, and includes the tasks that the next commit will record.
        """
        self._lease = TaskLease(context, self._now_ms, self._has_due)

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
                        await self._report()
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
            self._announced or self._lease.end_ms() > self._context.stamp()[1]
        ):
            # An orderly stop must not count as a death during the running tasks. The node keeps the
            # lease while a task may still be running.
            self._announced.clear()
            self._lease.gives_up = not self._attempts.keys
            with suppress(DEngineError):
                await self._commit(self._request([]))

    def _set_missing_aside(self) -> None:
        """Set aside the tasks whose functions this program lacks, until it defines more tasks.

        The node does not keep the task lease for them, so that another node can try them.
        """
        attempts = self._attempts
        for key in [*attempts.missing]:
            self._waiting[key], reason = attempts.missing.pop(key)
            attempts.keys.remove(key)
            self._announced.pop(key, None)
            self._lease.note_missing_code()
            if self._waiting[key] not in self._warned:
                self._warned.add(self._waiting[key])
                logger.warning("a task waits for code that can run it: %s", reason)
        if self._waiting and self._defined != (defined := defined_tasks()):
            self._defined, self._next_new = defined, 0
            self._waiting.clear()

    def _has_due(self) -> bool:
        state: ApplicationState = self._context.machine().state
        with state.pinned() as view, engine_errors(state.directory, "read"):
            tasks, now_ms = Tasks(Overlay(view)), self._now_ms()
            return bool(self._attempts.keys or tasks.due_in_quarantine(now_ms)) or any(
                self._due(tasks, now_ms)
            )

    def _now_ms(self) -> int:
        state: ApplicationState = self._context.machine().state
        return max(self._context.stamp()[1], state.progress.elapsed_ms)

    def _start_due(self) -> bool:
        """Start the due tasks that this node may run; return whether a report is needed.

        A report is the request that `_report` commits to the log. It is needed to take, renew or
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
            due = [*islice(self._due(tasks, now_ms), _READ_AHEAD - len(self._attempts.keys))]
            retries, node, lease = tasks.due_in_quarantine(now_ms), self._context.node, self._lease
            if lease.end_ms() <= now_ms:
                if claims := lease.claim():
                    self._prepare_lease(tasks, due)
                return claims
            renews = bool(self._attempts.keys) and lease.needs_renewal()
            if node and (not state.runs_jobs or lease.is_handing_over(tasks, view, self._waiting)):
                lease.gives_up = not self._attempts.keys
                return lease.gives_up or renews
            due, has_suspects = self._without_suspects(tasks, due)
            noted = tasks.deaths() if node else []
            if tracing.is_on():
                self._traces = {key: tasks.trace_of(one[0]) for key, one in due + retries}
        for key, stored in due:
            if node and key not in self._announced and self._needs_announcement(key):
                break
            self._attempts.add(key, stored, self._traces.get(key, {}))
            # Tasks that may have killed the process run out of order, so they do not move this
            # position.
            if type(key) is int and not has_suspects:
                self._next_new = key + 1
        if retries and not has_suspects and "parked" not in map(state_of, self._attempts.keys):
            self._retries = retries
            return True
        if not node:
            return False
        self._announce(due)
        return renews or self._attempts.note(self._announced) != noted

    def _without_suspects(self, tasks: Tasks, due: _Due) -> tuple[_Due, bool]:
        """Return the tasks that may begin, and whether any task is suspected of killing a process.

        A suspected task runs alone, so no other task may begin meanwhile.
        """
        suspects = self._attempts.suspects(lambda key: tasks.table_of(key).get(key))
        if not suspects:
            return due, False
        self._attempts.park_killers(suspects)
        return [] if self._attempts.keys else suspects[:1], True

    def _prepare_lease(self, tasks: Tasks, due: _Due) -> None:
        """Prepare the request with which this node takes the task lease.

        The previous holder may have been killed by a task. So this loads the stored counts of
        process deaths per task, and chooses the due tasks to record as running before they begin.
        """
        # Otherwise the stored counts include this process's own running attempts.
        if not (self._lease.is_held or self._attempts.keys):
            self._announced.clear()
            self._attempts.load_note(tasks.deaths())
        self._inherited = {key for key, _ in due}
        self._announce(self._without_suspects(tasks, due)[0])

    def _needs_announcement(self, key: Any) -> bool:
        return key in self._inherited or self._attempts.has_died_in(key)

    def _announce(self, due: _Due) -> None:
        """Choose the tasks to record in the log as running, before they begin.

        If one of them kills the process, the next holder of the task lease can then count that.
        Only tasks that may have killed a process before are chosen, and at most one per free
        thread.
        """
        attempts = self._attempts
        next_ones = islice(
            (one for one in due if one[0] not in attempts.keys), max(0, attempts.room())
        )
        self._announced = {k: code for k, code in self._announced.items() if k in attempts.keys}
        self._announced |= {k: code_in(one) for k, one in next_ones if self._needs_announcement(k)}

    def _due(self, tasks: Tasks, now_ms: int) -> Iterator[tuple[Any, list[Any]]]:
        """Yield the due tasks that have not begun: some failing tasks, and then the new tasks.

        Failing tasks get at most half of the threads, so that new tasks are not starved.
        """
        failing = (one for one in tasks.failing_until(now_ms) if one[0] not in self._waiting)
        rows = chain(islice(failing, AT_ONCE // 2), tasks.new_from(self._next_new))
        return (row for row in rows if row[0] not in self._attempts.keys)

    async def _report(self) -> None:
        outcomes = [(key, *one) for key, one in self._attempts.outcomes.copy().items()]
        # The next back-off is committed before a retry begins, since that may kill the process.
        retries, self._retries = self._retries, []
        announced = [(key, stored[5], key[0]) for key, stored in retries]
        try:
            await self._commit(self._request(outcomes + announced))
        finally:
            has_given_up, self._lease.gives_up = self._lease.gives_up, False
        self._lease.note_report(has_given_up=has_given_up)
        for key, stored in retries:
            self._attempts.add(key, stored, self._traces.get(key, {}))
        for key, *_ in outcomes:
            self._attempts.forget(key)
            self._announced.pop(key, None)

    def _request(self, outcomes: list[Any]) -> bytes:
        request = TASK_REPORT + encode([self._context.node, outcomes])
        if not self._context.node:
            return request
        running = {} if self._lease.gives_up else self._announced
        return request + encode(
            [self._attempts.note(running), self._lease.gives_up, self._lease.replaces_ms]
        )
