"""Carries the exceptions of tasks and timers to a test, for `sandbox(raise_errors=True)`.

Here, a *job* is a task or a timer, and a *crash* is an exception that it did not raise on purpose.
"""

from __future__ import annotations

import threading
from contextvars import ContextVar


class JobCrashes:
    """Collects the crashes of tasks and timers that a test has not seen yet. It is thread-safe.

    Args:
        intended: the classes of the exceptions that jobs raise on purpose.
    """

    def __init__(self, *intended: type[Exception]) -> None:
        self._intended = intended
        self._unseen: dict[tuple[str, type[BaseException]], BaseException] = {}
        """The first crash for each job name and exception class.

        An outage that makes many tasks of one function fail therefore raises only once.
        """
        self._lock = threading.Lock()

    def is_crash(self, error: BaseException) -> bool:
        """Tell whether an exception, or any member of a group, is unintended."""
        if isinstance(error, BaseExceptionGroup):
            return any(map(self.is_crash, error.exceptions))
        return not isinstance(error, self._intended)

    def add(self, job: str, error: BaseException) -> None:
        """Keep the exception of the task or command with the name `job`."""
        with self._lock:
            self._unseen.setdefault((job, type(error)), error)

    def raise_oldest(self) -> None:
        """Raise the oldest crash, if there is one, and forget it."""
        with self._lock:
            if self._unseen:
                raise self._unseen.pop(next(iter(self._unseen)))


JOB_CRASHES = ContextVar[JobCrashes | None]("job_crashes", default=None)
"""Where the node reports crashes. `connect` sets it in the thread that starts the node."""
