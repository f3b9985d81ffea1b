"""Decides how many calls may be under way in an overload, and which are shed, as a pure function.

An *overload* begins when a call times out while more calls are pending than the node answers within
the time limit. From then on, only as many calls may be under way as take a third of the time limit,
and the others wait. If calls go on timing out although the node answers, the surplus is *shed*: it
is refused without having run. The overload lasts until all calls fit again.

Without the rule, each call would begin just before its caller gives up. The rule waits for a
timeout, because a measured speed says nothing about the cost of the calls that wait.
"""

from __future__ import annotations

import math
from typing import NamedTuple

_SHARE = 1 / 3
"""The part of its time limit that a call may spend under way. It may wait for as long before it
begins. The rest of the time limit is a margin for calls of unequal cost.
"""
_ROUND_TRIPS = 1.25
"""An attempt may always take this multiple of the quickest one. On a distant log even a lone call
can need more than its share of the time, and sending fewer calls would not help.
"""


class Attempt(NamedTuple):
    """What was observed when calls ended; the times are those of `time.monotonic`."""

    sent_s: float
    ended_s: float
    size: int
    """How many calls have ended; 0 for a call that has timed out before it was sent."""
    answers: int
    """How many calls the node has answered between the two times, including these."""
    pending: int
    """How many other calls wait or are under way."""
    is_answered: bool = True
    is_late: bool = False
    """Whether the time of a caller had run out."""
    is_outage: bool = False
    """Whether the calls have failed because the node or its log is out of reach."""
    parallel: int = 0
    """How many such calls could run at once without slowing each other, if that is known."""


class Overload(NamedTuple):
    """The state of an overload."""

    began_s: float
    size: float = 1.0
    """How many calls together take `_SHARE` of the time limit. It begins at 1, since the node may
    still work for callers who have gone, and at most doubles with each round of answers.
    """
    quickest_s: float = math.inf
    first_answer_s: float = math.inf
    last_answer_s: float = -math.inf
    is_shedding: bool = False
    shed_before_s: float = -math.inf
    """The waiting calls that began before this time are shed now, except the newest `room`."""

    @property
    def room(self) -> int:
        """How many calls may be under way."""
        return round(self.size)


def after_attempt(state: Overload | None, attempt: Attempt, limit_s: float) -> Overload | None:
    """Return the state of the overload after an attempt of calls whose time limit is `limit_s`.

    Both as `state` and as the result, None means that there is no overload.
    """
    now_s = attempt.ended_s
    share_s = limit_s * _SHARE
    took_s = max(now_s - attempt.sent_s, 1e-6)
    speed = attempt.answers / took_s

    if attempt.is_outage or attempt.pending < attempt.parallel:
        return None
    if state is None:
        if not attempt.is_late or attempt.pending <= speed * limit_s:
            return None
        state = Overload(now_s)

    began_s, size, quickest_s, first_s, last_s, is_shedding, _ = state

    if attempt.sent_s >= began_s and (attempt.is_answered or attempt.is_late):
        turn_s = share_s
        if attempt.is_answered and (quickest_s := min(quickest_s, took_s)) < limit_s:
            turn_s = max(share_s, _ROUND_TRIPS * quickest_s)
        # Adding one call lets the shares of several workers become equal. Each round of answers
        # moves the size half of the way to `wanted`, which evens out calls of unequal cost.
        wanted = min(speed * turn_s + 1, 3 * size)
        size += (wanted - size) * min(1, attempt.size / size) / 2

    if attempt.pending <= round(size):
        return None

    if attempt.is_answered:
        first_s = min(first_s, now_s)
        last_s = now_s
    elif now_s - last_s > limit_s:  # a silent node may be out of reach
        first_s = math.inf
        is_shedding = False

    # The calls that time out together with the first answer may have waited through one pause.
    is_shedding |= attempt.is_late and now_s - first_s >= share_s
    before_s = now_s - share_s if is_shedding and attempt.is_answered else -math.inf
    return Overload(began_s, size, quickest_s, first_s, last_s, is_shedding, before_s)
