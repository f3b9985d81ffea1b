"""Decides when a node counts as cut off from its shared log."""

from __future__ import annotations

import logging
import time

_OUTAGE_S = 3.0

logger = logging.getLogger("dengine_sm.log")


class Outage:
    """Tells whether reading or announcing has failed for some seconds."""

    def __init__(self) -> None:
        self.reason = ""
        """Empty while the store is reached."""
        self._since_s: dict[str, float] = {}

    def failed(self, activity: str, began_s: float, cause: str) -> None:
        """Note a failure; one alone may come from a process that was paused."""
        since_s = self._since_s.get(activity)
        if since_s is None:
            self._since_s[activity] = began_s
        elif time.monotonic() - since_s >= _OUTAGE_S:
            if not self.reason:
                logger.warning("this node is cut off from the log: %s", cause)
            self.reason = cause

    def succeeded(self, activity: str) -> None:
        """Note a success."""
        if self._since_s.pop(activity, None) is not None and self.reason and not self._since_s:
            logger.info("this node reaches the log again")
            self.reason = ""
