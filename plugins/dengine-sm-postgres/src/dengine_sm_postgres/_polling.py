"""Decides when a node polls for the records of other nodes.

An append sends a notification unless it follows another within 10 ms. So a node that has just seen
a record has to poll, and may rely on notifications again once the log has been quiet.
"""

from __future__ import annotations

import math

_HURRIED_S, _CONTENDED_S = 0.03, 0.25
"""For how long `hurry`, and a record of another node, have an effect."""
_HURRIED_POLL_S, _CONTENDED_POLL_S = 0.001, 0.01
"""The least time between the beginnings of two polls; a busy log is read in batches."""
_APPENDING_S, _APPENDED_S = 0.03, 0.005
"""How long a poll of a busy log waits for an append's answer, and then for the next append."""
_FIRST_PAUSE_S = 0.03
_POOLED_PAUSE_S = 0.1
_IDLE_PAUSE_S = 1.0


class PollSchedule:
    """The schedule of one reader's polls; all times are in seconds of one clock."""

    def __init__(self) -> None:
        self._began_s = self._ended_s = self._record_s = 0.0
        self._hurried_until_s = self._contended_until_s = self._deferred_until_s = -math.inf

    def hurry(self, now_s: float) -> None:
        """Note that the node waits for a record of another node."""
        self._hurried_until_s, self._contended_until_s = now_s + _HURRIED_S, now_s + _CONTENDED_S
        self._deferred_until_s = -math.inf

    def note_records(self, now_s: float, *, is_foreign: bool) -> None:
        """Note that records have arrived, and whether any is of another node."""
        self._record_s = now_s
        if is_foreign:
            self._contended_until_s = now_s + _CONTENDED_S
            # A node whose turn has come appends next, and any other node calls `hurry` again.
            if now_s < self._hurried_until_s:
                self._deferred_until_s = max(self._deferred_until_s, now_s + _APPENDED_S)

    def begin_append(self, now_s: float) -> None:
        """Note an append. Its answer has the records before it, which saves a poll and its sync."""
        self._deferred_until_s = now_s + _APPENDING_S

    def end_append(self, now_s: float) -> None:
        """Note that an append has ended. If nodes take turns, another one appends next."""
        self._deferred_until_s = now_s + (0 if now_s < self._hurried_until_s else _APPENDED_S)

    def begin_poll(self, now_s: float) -> bool:
        """Note a poll; return whether it should wait on the server, since more records are likely.

        The records then arrive in half a round trip, whereas a notification and a read take one and
        a half.
        """
        self._began_s = now_s
        return now_s < self._contended_until_s

    def end_poll(self, now_s: float) -> None:
        """Note the answer to a poll."""
        self._ended_s = now_s

    def notified_pause_s(self, now_s: float) -> float:
        """Return how long to wait before polling after a notification.

        The answer to an append may bring the notified record meanwhile.
        """
        return self._deferred_until_s - now_s if now_s < self._contended_until_s else 0

    def pause_s(self, now_s: float, *, has_sessions: bool) -> float:
        """Return the time until the next poll, unless a notification comes first."""
        if now_s < self._hurried_until_s:
            return max(self._began_s + _HURRIED_POLL_S, self._deferred_until_s) - now_s
        if now_s < self._contended_until_s and has_sessions:
            return max(self._began_s + _CONTENDED_POLL_S, self._deferred_until_s) - now_s
        # The pauses grow, since a record without a notification may be slow to commit.
        since_s = max(self._ended_s, self._record_s)
        pause_s = max(_FIRST_PAUSE_S, 3 * (since_s - self._record_s))
        return since_s + min(pause_s, _IDLE_PAUSE_S if has_sessions else _POOLED_PAUSE_S) - now_s
