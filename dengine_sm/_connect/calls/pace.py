"""Chooses how many commands of an `execute_many` go into each attempt.

Other callers wait for an attempt, so its commands should take no longer than a *turn*. But an
attempt also waits: for other callers' commands and queries on any host, for a snapshot, or for the
log. No node can report all of that. So a series makes its attempt smaller after a long one, and
compares the two. Its own commands would then take less time, whereas a wait stays the same.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from dengine_sm.log.contract import MAX_BATCH_COMMANDS

GROWTH = 16
"""The largest factor by which the number of commands grows from one attempt to the next."""
_REGROWTH = 4
"""The factor by which attempts return to their earlier size, if a wait has made them long."""
_TURN_S = 0.05
_TURN_ROUND_TRIPS = 4
"""On a slow link or machine, a turn is instead this many times the quickest attempt so far."""
_ANSWER_BYTES = 4 << 20
"""How large the answers to an attempt should be. A node keeps twice as much for retries."""


class Measured(NamedTuple):
    """An attempt that has ended."""

    size: int
    took_s: float
    answer_bytes: int


class Pace:
    """What one series has learned from its attempts.

    Args:
        timeout_s: the time limit of an attempt.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._quickest_s = math.inf
        self._best_rate = 0.0
        """The most commands per second of any attempt. A wait can only have lowered this rate."""
        self._previous: Measured | None = None

    def next_size(self, attempt: Measured) -> int:
        """Return the size limit of the attempt that follows a successful one."""
        attempt = attempt._replace(took_s=max(attempt.took_s, 1e-9))  # a clock may stand still
        self._quickest_s = min(self._quickest_s, attempt.took_s)
        turn_s = min(max(_TURN_S, _TURN_ROUND_TRIPS * self._quickest_s), self._timeout_s / 4)

        rate = attempt.size / attempt.took_s
        self._best_rate = max(self._best_rate, rate)

        size = rate * turn_s
        if size < attempt.size:
            size = min(size, attempt.size / 2)  # a smaller step would show nothing

        # The series may be wrong about a wait, and must not time out if the time is all its own.
        safe_size = rate * self._timeout_s / 2
        size = max(size, min(self._size_despite_wait(attempt, turn_s), safe_size))
        self._previous = attempt

        if attempt.answer_bytes:
            size = min(size, attempt.size * _ANSWER_BYTES / attempt.answer_bytes)
        return max(1, int(min(size, attempt.size * GROWTH, MAX_BATCH_COMMANDS)))

    def _size_despite_wait(self, attempt: Measured, turn_s: float) -> float:
        """Return the next size if the attempt has spent most of its time waiting; otherwise 0."""
        previous = self._previous
        if previous is None:
            return 0
        if previous.size == attempt.size == 1:
            return 2  # only another size can show whose time it is
        if not _is_mostly_wait(previous, attempt):
            return 0

        # Waits vary, and hide what the commands take. If every series grew on that ground alone,
        # several of them would take ever longer turns. So a series exceeds the size that has
        # fitted into a turn only while the change of its size makes no difference.
        size = min(attempt.size * _REGROWTH, self._best_rate * turn_s)
        if abs(attempt.took_s - previous.took_s) < turn_s / 4:
            return max(size, attempt.size * 2)
        return size


def _is_mostly_wait(previous: Measured, attempt: Measured) -> bool:
    """Tell whether the size has changed between two attempts, and the duration has not followed."""
    size_ratio = attempt.size / previous.size
    time_ratio = attempt.took_s / previous.took_s

    # A mere wait gives a `time_ratio` of 1, and commands alone give `size_ratio`.
    halfway = math.sqrt(size_ratio)
    if size_ratio >= 2:
        return time_ratio < halfway
    if size_ratio <= 1 / 2:
        # If fewer commands have taken much longer, they may be slower than the earlier ones.
        return halfway < time_ratio < 2
    return False
