"""The reports in which a task runner commits its outcomes and its lease; see `TASK_REPORT`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from dengine_sm._base.codec import encode
from dengine_sm.application._model.tasks import TASK_REPORT
from dengine_sm.application._tasks.lease import TaskLease
from dengine_sm.application._tasks.quarantine import Quarantine
from dengine_sm.application._tasks.workers import Attempts


class Reports:
    """Makes the reports of one node, whose name is empty unless it is in a cluster."""

    def __init__(
        self, node: str, attempts: Attempts, lease: TaskLease, quarantine: Quarantine
    ) -> None:
        self._node, self._attempts = node, attempts
        self._lease, self._quarantine = lease, quarantine

    @contextmanager
    def next(self, traces: dict[Any, Any]) -> Iterator[bytes]:
        """Yield the next report, which the block has to commit."""
        outcomes = [(key, *one) for key, one in self._attempts.outcomes.copy().items()]
        # The next back-off is committed before a retry begins, since that may kill the process.
        retries, self._quarantine.retries = self._quarantine.retries, []
        announced = [(key, stored[5], key[0]) for key, stored in retries]
        try:
            yield (self.request(outcomes + announced))
        finally:
            has_given_up, self._lease.gives_up = self._lease.gives_up, False
        self._lease.note_report(has_given_up=has_given_up)
        for key, stored in retries:
            self._attempts.add(key, stored, traces.get(key, {}))
        for key, *_ in outcomes:
            self._attempts.forget(key)
            self._quarantine.announced.pop(key, None)

    def request(self, outcomes: list[Any]) -> bytes:
        """Encode a report with some outcomes."""
        request = TASK_REPORT + encode([self._node, outcomes])
        if not self._node:
            return request
        running = {} if self._lease.gives_up else self._quarantine.announced
        return request + encode(
            [self._attempts.note(running), self._lease.gives_up, self._lease.replaces_ms]
        )
