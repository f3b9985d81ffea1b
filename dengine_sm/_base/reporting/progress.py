"""Logs the progress of long work."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable

_INTERVAL_S = 5.0
_LONG_WAIT_S = 10.0
_REMINDER_S = 60.0


class ProgressLog:
    """Logs one message every few seconds and drops the others, so short work stays silent."""

    def __init__(self, logger: logging.Logger) -> None:
        self._logger = logger
        self._logged_s = time.monotonic()

    def info(self, message: str, *args: object) -> None:
        """Log a message, unless the last message or the start was less than five seconds ago."""
        if (now_s := time.monotonic()) - self._logged_s >= _INTERVAL_S:
            self._logged_s = now_s
            self._logger.info(message, *args)


class WaitLog:
    """Warns of a wait for other nodes after ten seconds, and then once a minute."""

    def __init__(self, logger: logging.Logger, purpose: str) -> None:
        self._logger = logger
        self._purpose = purpose
        self._began_s = time.monotonic()
        self._due_s = _LONG_WAIT_S

    def waits_for(self, nodes: Iterable[str]) -> None:
        """Log a warning that names the awaited nodes, if such a warning is due."""
        if (waited_s := time.monotonic() - self._began_s) >= self._due_s:
            self._due_s = waited_s + _REMINDER_S
            names = ", ".join(map(repr, sorted(nodes))) or "any node that is still reconnecting"
            self._logger.warning(
                "this node has waited %.0f s for %s to %s. A slow command, save or load delays a "
                "node; if one hangs, stop it",
                *(waited_s, names, self._purpose),
            )
