"""How many snapshots are kept, each with the log after it."""

from __future__ import annotations

from collections.abc import Iterable

from dengine_sm.config import HistorySection

LEAST = 2
"""So that a damaged snapshot loses nothing."""


def kept_count(limits: HistorySection, starts: Iterable[tuple[float, int]]) -> int:
    """Return how many of the states from which the log goes on are retained.

    Args:
        limits: without any, the least.
        starts: the age of each in seconds, and the bytes of it and all that is newer; the newest
            first, and the empty state last.
    """
    if not (limits.max_age_s or limits.max_bytes):
        return LEAST
    count = 0
    for age_s, size_bytes in starts:
        if 0 < limits.max_bytes < size_bytes:
            break
        count += 1
        if 0 < limits.max_age_s <= age_s:  # this one reaches back far enough
            break
    return max(count, LEAST)
