"""Decides when a node counts as cut off from its shared log."""

from __future__ import annotations

import logging
import math
import time
from contextlib import suppress
from pathlib import Path

RECONNECT_S = 10.0
"""How long a node may need after an outage to reach the log again; see STORE-12."""
REJOIN_S = RECONNECT_S + 3.0
"""For how long after an outage a live node may be missing from the log's members. After it has
reconnected, the node still has to give up a heartbeat that hangs, and send the next one.
"""
_OUTAGE_S = 3.0
_ABSENT_S = 4.0
"""A node that has had no answer from the store for longer than this may have missed an outage. That
happens if its process was paused, for example.
"""
_NOTE = "outage.tmp"
"""The name of the file that tells other processes why the log is out of reach. It ends with `.tmp`,
so that a data directory with only this file still counts as empty.
"""

logger = logging.getLogger("dengine_sm.log")


class Outage:
    """Tells whether a node's reads of a shared log, or its heartbeats, have failed for seconds.

    Args:
        data_dir: the node's data directory, where other processes read the latest cause.
        failed_s: when the store was last out of reach.
    """

    def __init__(self, data_dir: Path | None = None, failed_s: float = -math.inf) -> None:
        self.failed_s = failed_s
        self._answered_s = math.inf
        self.cause = ""
        """The cause of the latest failure, set from the first failure on; empty while the store
        answers.
        """
        self._data_dir = data_dir
        self.reason = ""
        """Why the node counts as cut off; empty until the failures have lasted for `_OUTAGE_S`."""
        self._since_s: dict[str, float] = {}

    def failed(self, activity: str, began_s: float, cause: str) -> None:
        """Note that one kind of call to the store, such as "read" or "announce", has failed.

        The node counts as cut off once calls of that kind have failed for `_OUTAGE_S`.
        A single failure never counts, because it may come from a process that was paused.
        """
        self.note(cause)
        since_s = self._since_s.get(activity)
        if since_s is None:
            self._since_s[activity] = began_s
        elif time.monotonic() - since_s >= _OUTAGE_S:
            if not self.reason:
                logger.warning("this node is cut off from the log: %s", cause)
            self.reason = cause

    def succeeded(self, activity: str) -> None:
        """Note that one kind of call to the store, such as "read" or "announce", has succeeded.

        The outage ends when every kind of call that had failed has succeeded again.
        """
        is_back = self._is_out_of_touch()
        self._answered_s = time.monotonic()
        if is_back:
            self.failed_s = self._answered_s
        if self._since_s.pop(activity, None) is not None and not self._since_s:
            self.note("")
            if self.reason:
                logger.info("this node reaches the log again")
                self.reason = ""

    def connected(self, began_s: float) -> None:
        """Note that the log has been opened; if that took seconds, it counts as an outage."""
        if time.monotonic() - began_s > _OUTAGE_S:
            self.failed_s = time.monotonic()

    def _is_out_of_touch(self) -> bool:
        return bool(self._since_s) or time.monotonic() - self._answered_s > _ABSENT_S

    def reached_for_s(self) -> float:
        """Return for how long the store has answered without a break."""
        return 0.0 if self._is_out_of_touch() else time.monotonic() - self.failed_s

    def note(self, cause: str) -> None:
        """Record why the store is out of reach, also in a file; an empty cause clears that."""
        if cause != self.cause and self._data_dir is not None:
            with suppress(OSError):  # the file only improves error messages
                if cause:
                    (self._data_dir / _NOTE).write_text(cause, "utf-8", "replace")
                else:
                    (self._data_dir / _NOTE).unlink()
        self.cause = cause


def noted_cause(data_dir: Path) -> str:
    """Return why the node of a data directory cannot reach its log; empty if it can."""
    with suppress(OSError):
        return (data_dir / _NOTE).read_text("utf-8", "replace")
    return ""
