"""Decides how many calls may be under way in an overload, and which are shed, as a pure function.

An *overload* begins when a call times out while more calls are pending than the node answers within
the time limit. From then on, the number of calls under way is limited to what the node can answer
in a third of the time limit, and the other calls wait. If calls go on timing out although the node
answers, the surplus is *shed*: it is refused without having run. The overload lasts until all
pending calls may be under way at once.

Without the rule, each call would begin just before its caller gives up. The rule takes effect only
after a timeout, because the node's measured speed says nothing about the cost of the waiting calls.
"""

from __future__ import annotations

import math
from typing import NamedTuple

_SHARE = 1 / 3
"""The part of its time limit that a call may spend under way. The call may wait for the same time
before it begins. The rest of the time limit is a margin for calls of unequal cost.
"""
_ROUND_TRIPS = 1.25
"""The calls under way may always take this multiple of the time of the quickest attempt, even if
that exceeds `_SHARE` of the time limit. On a distant log, even a lone call can need more than that
share, and sending fewer calls would not help.
"""


class Attempt(NamedTuple):
    """What was observed about one or more calls that were sent together, and have now ended.

    The times are those of `time.monotonic`.
    """

    sent_s: float
    ended_s: float
    size: int
    """How many calls have ended; 0 for a call that has timed out before it was sent."""
    answers: int
    """How many calls the node has answered from `sent_s` to `ended_s`, including these calls."""
    pending: int
    """How many other calls wait or are under way."""
    is_answered: bool = True
    is_late: bool = False
    """Whether the time of a caller had run out."""
    is_outage: bool = False
    """Whether the calls have failed because the node or its log is out of reach."""
    parallel: int = 0
    """How many calls of this kind could run at once without slowing each other; 0 if unknown."""


class Overload(NamedTuple):
    """The state of an overload."""

    began_s: float
    size: float = 1.0
    """The estimate of how many calls the node answers in `_SHARE` of the time limit.

    It begins at 1, because the node may still be working for callers who have given up. It at most
    doubles each time that `size` calls have ended.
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
        # The `+ 1` lets the limits of several workers that share a node become equal over time.
        # Each time that `size` calls have ended, the size moves only half of the way to `wanted`,
        # which evens out calls of unequal cost.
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

    # Shedding begins only if a call times out well after the first answer. Calls that time out
    # together with the first answer may only have waited through a single pause of the node.
    is_shedding |= attempt.is_late and now_s - first_s >= share_s
    before_s = now_s - share_s if is_shedding and attempt.is_answered else -math.inf
    return Overload(began_s, size, quickest_s, first_s, last_s, is_shedding, before_s)
