"""Decides when a node polls for the records of other nodes.

An append sends a notification unless it follows another within 10 ms. So a node that has just seen
a record has to poll, and may rely on notifications again once the log has been quiet.

The schedule is *hurried* shortly after `hurry`, and then polls most often. It is *contended* for a
longer time after `hurry`, or after a record of another node. In these two states, a poll may be
*deferred* while this node appends or is about to, because the append's answer brings the records.
"""

from __future__ import annotations

import math

_HURRIED_S = 0.03
"""For how long the schedule stays hurried."""
_CONTENDED_S = 0.25
"""For how long the schedule stays contended."""
_HURRIED_POLL_S = 0.001
"""The least time between the beginnings of two polls, while the schedule is hurried."""
_CONTENDED_POLL_S = 0.01
"""The least time between the beginnings of two polls, while the schedule is contended.

Because of this limit and the one above, a busy log is read in batches.
"""
_APPENDING_S = 0.03
"""For how long a poll is deferred while an append is under way."""
_APPENDED_S = 0.005
"""For how long a poll is deferred while another append may follow."""
_FIRST_PAUSE_S = 0.03
_POOLED_PAUSE_S = 0.1
_IDLE_PAUSE_S = 1.0


class PollSchedule:
    """The schedule of one reader's polls; all times are in seconds of one clock."""

    def __init__(self) -> None:
        self._began_s = self._ended_s = self._record_s = 0.0
        self._hurried_until_s = self._contended_until_s = self._deferred_until_s = -math.inf

    def hurry(self, now_s: float) -> None:
        """Note that the node waits for a record of another node, so that polls become frequent."""
        self._hurried_until_s = now_s + _HURRIED_S
        self._contended_until_s = now_s + _CONTENDED_S
        self._deferred_until_s = -math.inf

    def note_records(self, now_s: float, *, is_foreign: bool) -> None:
        """Note that records have arrived, and whether any is of another node."""
        self._record_s = now_s
        if is_foreign:
            self._contended_until_s = now_s + _CONTENDED_S
            # Defer the next poll briefly. If it is now this node's turn to write, it appends next.
            # Otherwise it calls `hurry` again, which ends the deferral.
            if now_s < self._hurried_until_s:
                self._deferred_until_s = max(self._deferred_until_s, now_s + _APPENDED_S)

    def begin_append(self, now_s: float) -> None:
        """Note that this node begins an append, and defer the next poll.

        The answer to the append brings the records before it, which saves a poll and its sync.
        """
        self._deferred_until_s = now_s + _APPENDING_S

    def end_append(self, now_s: float) -> None:
        """Note that an append has ended, and defer the next poll briefly in case another follows.

        A hurried schedule does not defer the poll. The nodes then take turns to write, so another
        node appends next.
        """
        self._deferred_until_s = now_s + (0 if now_s < self._hurried_until_s else _APPENDED_S)

    def begin_poll(self, now_s: float) -> bool:
        """Note that a poll begins; return whether it should wait on the server for a record.

        It should while the schedule is contended, because more records are then likely. They arrive
        in half a round trip that way, whereas a notification and a read take one and a half.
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
        """Return the time until the next poll, unless a notification comes first.

        `has_sessions` is False if no notifications arrive, as through a pooler in transaction mode.
        """
        if now_s < self._hurried_until_s:
            return max(self._began_s + _HURRIED_POLL_S, self._deferred_until_s) - now_s
        if now_s < self._contended_until_s and has_sessions:
            return max(self._began_s + _CONTENDED_POLL_S, self._deferred_until_s) - now_s
        # The pauses grow with the time since the last record. One more poll would not be enough,
        # because a record that was appended without a notification may be slow to commit.
        since_s = max(self._ended_s, self._record_s)
        pause_s = max(_FIRST_PAUSE_S, 3 * (since_s - self._record_s))
        return since_s + min(pause_s, _IDLE_PAUSE_S if has_sessions else _POOLED_PAUSE_S) - now_s
