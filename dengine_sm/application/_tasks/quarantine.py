"""Decides how tasks run after a process has died; `crash_loop.py` counts the deaths.

A *suspect* is a task during which the process has died at least `ALONE_AFTER` times. To *park* a
task is to quarantine it. To *announce* a task is to commit, before it runs, that it is about to
run, so that a crash is counted. A *takeover* is this node's taking of the task lease.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Collection
from typing import Any

from dengine_sm.application._model.task_lookup import is_edited
from dengine_sm.application._model.task_records import (
    PARKED,
    StoredTask,
    TaskDeaths,
    due_ms,
    state_of,
)
from dengine_sm.application._model.task_tables import Tasks
from dengine_sm.application._runtime.backlog import Lane, lane_of
from dengine_sm.application._tasks.attempt import Outcome
from dengine_sm.application._tasks.crash_loop import ALONE_AFTER, PARKED_AFTER, TaskNote
from dengine_sm.application._tasks.turns import SHARED_SLOTS

_MOST_INHERITED = 256
"""For each lane, how many of the tasks that were due when this node took the task lease are
announced before they run.
"""

logger = logging.getLogger("dengine_sm.application")


class Quarantine:
    """Finds the task that kills the process, quarantines it, and retries it after a back-off.

    To find that task, it runs the suspects one at a time. The lock of `Slots` guards this object
    and its `TaskNote`.
    """

    def __init__(self, note: TaskNote) -> None:
        self.note = note
        self.front: dict[Lane, Any] = {}
        """By lane, the key of a suspected or quarantined task that runs before the waiting ones."""
        self.has_suspects = False
        """Whether a task is suspected of killing the process. Only the task in `front` may begin
        then.
        """
        self.most_running = math.inf
        """A limit on the running tasks of all functions together."""
        self._takeover: tuple[int, int] | None = None
        """The number of the newest task, and the elapsed time, when this node took the task lease.
        A task that was due then may have killed the previous holder.
        """
        self._inherited: Counter[Lane] = Counter()

    def note_takeover(self, tasks: Tasks, now_ms: int) -> None:
        """Note that this node is about to take the task lease."""
        self._takeover = tasks.last_number(), now_ms
        self._inherited.clear()

    def review(self, tasks: Tasks, taken: Collection[Any]) -> dict[Any, Outcome]:
        """Choose the suspect that runs next; return an outcome for each task to quarantine.

        A task is quarantined after `PARKED_AFTER` deaths, once the caller commits its outcome.
        `taken` has the keys of the tasks that run, or whose outcomes are not committed yet. No
        suspect is chosen while there are such tasks, because a suspect has to run alone.
        """
        suspects = self._suspects(tasks)
        parked = {}
        for key, stored in suspects:
            deaths, code = self.note.deaths[key]
            if deaths >= PARKED_AFTER and key not in taken:
                error = f"the process died {deaths} times while it ran"
                parked[key] = Outcome(error, PARKED + code)
                _report_parked(stored)

        self.has_suspects = bool(suspects)
        self.front = (
            {} if taken or parked else {lane_of(key, stored): key for key, stored in suspects[:1]}
        )
        return parked

    def _suspects(self, tasks: Tasks) -> list[tuple[Any, StoredTask]]:
        note = self.note
        suspects: list[tuple[Any, StoredTask]] = []
        for key, (deaths, code) in [*note.deaths.items()]:
            if (stored := tasks.table_of(key).get(key)) is None or is_edited(stored, code):
                note.forget(key)
                note.flush()
            elif deaths >= ALONE_AFTER:
                suspects.append((key, stored))

        if len(suspects) > SHARED_SLOTS:
            # Running so many suspects one by one would take too long. So their last crash is not
            # counted, and they run in groups that are small enough for the next crash to leave few
            # suspects.
            note.load(TaskDeaths(key, 1, record.code) for key, record in note.deaths.items())
            self.most_running = SHARED_SLOTS
            return []

        if not note.deaths:
            self.most_running = math.inf
        return suspects

    def plan_retry(self, tasks: Tasks, taken: Collection[Any], now_ms: int) -> None:
        """Let a quarantined task run next if its back-off has ended; call this after `review`.

        No retry is planned while there are suspects, or while `taken` has a quarantined task.
        """
        for key, stored in tasks.due_in_quarantine(now_ms):
            if not self.has_suspects and "parked" not in map(state_of, taken):
                self.front = {lane_of(key, stored): key}

    def take(self, lane: Lane, key: Any) -> bool:
        """Note that a task gets a slot; return whether a commit has to announce it before it runs.

        If an announced task kills the process, the log has already counted that death. For the
        retry of a quarantined task, the log already has the next back-off.

        Such a retry is always announced. In a cluster, so is a task during which a process has died
        before, or that was due when this node took the task lease, up to the limit in `inherited`.
        """
        if self.front.pop(lane, None) and state_of(key) == "parked":
            return True
        if self._takeover is None:  # A node outside a cluster counts each task in its file.
            return False
        is_inherited = bool(self.inherited(lane, [key]))
        self._inherited[lane] += 1
        return is_inherited or key in self.note.deaths

    def inherited(self, lane: Lane, keys: list[Any]) -> list[Any]:
        """Return those of `keys` whose tasks were already due when this node took the task lease.

        Any of them may have killed the previous holder, so they are announced before they run.
        `keys` are the next tasks of a lane. Only a lane's first `_MOST_INHERITED` tasks count.
        """
        if self._takeover is None or (left := _MOST_INHERITED - self._inherited[lane]) <= 0:
            return []
        number, time_ms = self._takeover
        return [
            key
            for key in keys[:left]
            if (key <= number if type(key) is int else due_ms(key) <= time_ms)
        ]


def review_parked(tasks: Tasks, now_ms: int) -> None:
    """Retry the quarantined tasks whose function was edited, and log the others."""
    for key, stored in [*tasks.failing.range((PARKED,))]:
        if is_edited(stored, due_ms(key) - PARKED):
            tasks.retry(key, now_ms)
        else:
            _report_parked(stored)


def _report_parked(stored: StoredTask) -> None:
    logger.error(
        "the task %s %s is parked, because the process died whenever it ran. It is retried with a "
        "back-off of up to a day, and when a node starts with that function edited; or use "
        "'dengine-sm tasks retry' or 'cancel'",
        *(stored.name, stored.id),
    )
