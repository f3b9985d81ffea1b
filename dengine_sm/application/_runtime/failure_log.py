"""Logs the failures of timers and tasks, and the crashes of commands."""

from __future__ import annotations

import logging
import threading
import traceback
from time import monotonic

_BURST = 10
_WINDOW_S = 60.0

logger = logging.getLogger("dengine_sm.application")


class FailureLog:
    """Logs at most 10 failures of one kind in a minute; any thread may use it.

    A *job* is the timer, task or command that has failed. Failures are of one kind if they have the
    same message format, job name, exception class and traceback lines.

    The first log record of the next minute says how many failures were left out. The traceback of a
    timer has no local variables. In a cluster, only the node that ran the job logs its failure.
    """

    def __init__(self) -> None:
        self._windows: dict[object, tuple[float, int]] = {}
        """For each kind of failure: when its present minute began, and the failures since then."""
        self._lock = threading.Lock()

    def add(
        self, error: BaseException, text: str, name: str, *args: object, is_error: bool = True
    ) -> None:
        """Log a failure: as an error with its traceback if `is_error`, and otherwise as a warning.

        Nothing is logged if failures of this kind have reached their limit for the minute.

        Args:
            error: the job's own exception.
            text: the message as a `%` format, whose first placeholder gets `name`.
            name: the name of the command or task.
            *args: the other arguments of the format.
            is_error: False for an outcome that the application may have intended.
        """
        lines = [
            (frame.f_code.co_filename, line)
            for frame, line in traceback.walk_tb(error.__traceback__)
        ]
        kind = (text, name, type(error), frozenset(lines))

        now_s = monotonic()
        with self._lock:
            began_s, count = self._windows.get(kind, (now_s, 0))
            skipped = 0
            if now_s >= began_s + _WINDOW_S:
                skipped = count - _BURST
                began_s = now_s
                count = 0
            count += 1
            self._windows[kind] = began_s, count

        if count > _BURST:
            return

        if count == _BURST:
            text += " (more failures like this one are not logged for up to a minute)"
        elif skipped > 0:
            text += " (%d earlier ones like it were not logged)"
            args = (*args, skipped)

        level = logging.ERROR if is_error else logging.WARNING
        logger.log(level, text, name, *args, exc_info=error if is_error else None)
