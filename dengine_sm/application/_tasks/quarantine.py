"""Decides what happens to the tasks that may have killed a process."""

from __future__ import annotations

from itertools import islice
from typing import Any, TypeAlias

from dengine_sm.application._model.tasks import Tasks, code_in
from dengine_sm.application._tasks.workers import Attempts

_Due: TypeAlias = list[tuple[Any, list[Any]]]


class Quarantine:
    """Lets suspected tasks run alone, and has them recorded before they begin."""

    def __init__(self, attempts: Attempts) -> None:
        self._attempts = attempts
        self.retries: list[tuple[Any, list[Any]]] = []
        """The quarantined task that is about to be retried, as a list of at most one key and row.
        The retry may kill the process, so it begins only after the time of the next retry is
        committed.
        """
        self._inherited: set[Any] = set()
        """The keys of the tasks that were due when this node took the task lease. One of them may
        have killed the previous holder.
        """
        self.announced: dict[Any, int] = {}
        """The tasks that this node records in the log as running, so that the next holder of the
        task lease can tell which tasks may have killed this process. It maps each task's key to the
        digest of its code, and includes the tasks that the next commit will record.
        """

    def without_suspects(self, tasks: Tasks, due: _Due) -> tuple[_Due, bool]:
        """Return the tasks that may begin, and whether any task is suspected of killing a process.

        A suspected task runs alone, so no other task may begin meanwhile.
        """
        suspects = self._attempts.suspects(lambda key: tasks.table_of(key).get(key))
        if not suspects:
            return due, False
        self._attempts.park_killers(suspects)
        return [] if self._attempts.keys else suspects[:1], True

    def prepare_lease(self, tasks: Tasks, due: _Due, was_holder: bool) -> None:
        """Prepare the request with which this node takes the task lease.

        The previous holder may have been killed by a task. So this loads the stored counts of
        process deaths per task, and chooses the due tasks to record as running before they begin.
        """
        # Otherwise the stored counts include this process's own running attempts.
        if not (was_holder or self._attempts.keys):
            self.announced.clear()
            self._attempts.load_note(tasks.deaths())
        self._inherited = {key for key, _ in due}
        self.announce(self.without_suspects(tasks, due)[0])

    def needs_announcement(self, key: Any) -> bool:
        """Tell whether the log has to record a task as running before it begins."""
        return key in self._inherited or self._attempts.has_died_in(key)

    def announce(self, due: _Due) -> None:
        """Choose the tasks to record in the log as running, before they begin.

        If one of them kills the process, the next holder of the task lease can then count that.
        Only tasks that may have killed a process before are chosen, and at most one per free
        thread.
        """
        attempts = self._attempts
        next_ones = islice(
            (one for one in due if one[0] not in attempts.keys), max(0, attempts.room())
        )
        self.announced = {k: code for k, code in self.announced.items() if k in attempts.keys}
        self.announced |= {k: code_in(one) for k, one in next_ones if self.needs_announcement(k)}
