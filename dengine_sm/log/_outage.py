"""Decides when a node counts as cut off from its shared log."""

from __future__ import annotations

import logging
import math
import time
from contextlib import suppress
from pathlib import Path

_OUTAGE_S = 3.0
_ABSENT_S = 4.0
"""A node that has had no answer for so long, as when it was paused, may have missed an outage."""
_NOTE = "outage.tmp"
"""With this suffix, the file does not count as data."""

logger = logging.getLogger("dengine_sm.log")


class Outage:
    """Tells whether reading or announcing has failed for some seconds.

    Args:
        data_dir: of the node, whose other processes read the latest cause there.
        failed_s: when the store was last out of reach.
    """

    def __init__(self, data_dir: Path | None = None, failed_s: float = -math.inf) -> None:
        self.failed_s, self._answered_s = failed_s, math.inf
        self.cause = ""
        """Of the latest failure, also the first; empty while the store is reached."""
        self._data_dir = data_dir
        self.reason = ""
        """Empty while the store is reached."""
        self._since_s: dict[str, float] = {}

    def failed(self, activity: str, began_s: float, cause: str) -> None:
        """Note a failure; one alone may come from a process that was paused."""
        self.note(cause)
        since_s = self._since_s.get(activity)
        if since_s is None:
            self._since_s[activity] = began_s
        elif time.monotonic() - since_s >= _OUTAGE_S:
            if not self.reason:
                logger.warning("this node is cut off from the log: %s", cause)
            self.reason = cause

    def succeeded(self, activity: str) -> None:
        """Note a success."""
        is_back, self._answered_s = self._is_out_of_touch(), time.monotonic()
        if is_back:
            self.failed_s = self._answered_s
        if self._since_s.pop(activity, None) is not None and not self._since_s:
            self.note("")
            if self.reason:
                logger.info("this node reaches the log again")
                self.reason = ""

    def _is_out_of_touch(self) -> bool:
        return bool(self._since_s) or time.monotonic() - self._answered_s > _ABSENT_S

    def reached_for_s(self) -> float:
        """Return for how long the store has answered without a break."""
        return 0.0 if self._is_out_of_touch() else time.monotonic() - self.failed_s

    def note(self, cause: str) -> None:
        """Keep why the store is out of reach; an empty cause says that it answers."""
        if cause != self.cause and self._data_dir is not None:
            with suppress(OSError):  # it only improves messages
                if cause:
                    (self._data_dir / _NOTE).write_text(cause, "utf-8", "replace")
                else:
                    (self._data_dir / _NOTE).unlink()
        self.cause = cause


def noted_cause(data_dir: Path) -> str:
    """Return why the node of a directory does not reach its log; empty if it does."""
    with suppress(OSError):
        return (data_dir / _NOTE).read_text("utf-8", "replace")
    return ""
