"""Finds the stored tasks that are due."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice
from typing import Any

from dengine_sm.application._model.tasks import Tasks
from dengine_sm.application._tasks.workers import AT_ONCE, Attempts


class Backlog:
    """Reads the due tasks that neither run nor wait for other code."""

    def __init__(self, attempts: Attempts, waiting: dict[Any, str]) -> None:
        self._attempts, self._waiting, self.next_new = attempts, waiting, 0

    def due(self, tasks: Tasks, now_ms: int) -> Iterator[tuple[Any, list[Any]]]:
        """Yield the due tasks that have not begun: some failing tasks, and then the new tasks.

        Failing tasks get at most half of the threads, so that new tasks are not starved.
        """
        failing = (one for one in tasks.failing_until(now_ms) if one[0] not in self._waiting)
        rows = chain(islice(failing, AT_ONCE // 2), tasks.new_from(self.next_new))
        return (row for row in rows if row[0] not in self._attempts.keys)
