"""The reports in which a task runner commits its outcomes and its lease; see `TASK_REPORT`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from dengine_sm._base.codec import encode
from dengine_sm.application._model.tasks import TASK_REPORT, Tasks, state_of
from dengine_sm.application._tasks.attempt import Attempt, Stage
from dengine_sm.application._tasks.lease import TaskLease
from dengine_sm.application._tasks.slots import MOST_UNREPORTED, Slots


class Reports:
    """Makes the reports of one node, whose name is empty unless it is in a cluster."""

    def __init__(self, node: str, slots: Slots, lease: TaskLease) -> None:
        self._node, self._slots, self._lease = node, slots, lease

    def has_news(self) -> bool:
        """Tell whether an attempt has ended, or waits for its announcement."""
        with self._slots.lock:
            return bool(self._slots.outcomes or self._unannounced())

    def has_other_deaths(self, tasks: Tasks) -> bool:
        """Tell whether the counts of deaths that a cluster has stored are out of date."""
        return bool(self._node) and self._deaths() != tasks.deaths()

    def _unannounced(self) -> list[Attempt]:
        return [one for one in self._slots.attempts.values() if one.stage is Stage.UNANNOUNCED]

    def _deaths(self) -> list[list[Any]]:
        with self._slots.lock:
            running = {
                key: one.code
                for key, one in self._slots.attempts.items()
                if one.is_recorded and state_of(key) != "parked"
            }
            return self._slots.note.listed(running)

    @contextmanager
    def next(self) -> Iterator[bytes]:
        """Yield the next report, which the block has to commit."""
        slots, lease = self._slots, self._lease
        with slots.lock:
            outcomes = [(key, *one) for key, one in slots.outcomes.items()]
            announced = self._unannounced()
        # Parking a task again commits its next back-off, before its retry may kill the process.
        retries = [(one.key, "", one.key[0]) for one in announced if state_of(one.key) == "parked"]
        # The limit keeps failed reports from making room for ever more tasks.
        slots.is_reporting, slots.reported = True, min(len(outcomes), MOST_UNREPORTED)
        try:
            yield self._encoded([*outcomes, *retries])
        finally:
            slots.is_reporting, slots.reported = False, 0
            has_given_up, lease.gives_up = lease.gives_up, False
        lease.note_report(has_given_up=has_given_up)
        with slots.lock:
            for one in announced:
                one.stage = Stage.ANNOUNCED
            for key, *_ in outcomes:
                del slots.outcomes[key]

    def last(self, tasks: Tasks, now_ms: int) -> bytes | None:
        """Return the report with which a stopping node ends its lease; None if it needs none.

        An orderly stop must not count as a death during the tasks that still run. The node keeps
        the lease while such a task may be running.
        """
        with self._slots.lock:
            for one in self._slots.attempts.values():
                one.is_recorded = False
        has_time = self._lease.end_ms() > now_ms
        if not (self._lease.is_held and (has_time or self.has_other_deaths(tasks))):
            return None
        self._lease.gives_up = not self._slots.is_busy
        return self._encoded([])

    def _encoded(self, outcomes: list[Any]) -> bytes:
        report = TASK_REPORT + encode([self._node, outcomes])
        if not self._node:
            return report
        return report + encode([self._deaths(), self._lease.gives_up, self._lease.replaces_ms])
