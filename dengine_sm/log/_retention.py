"""Computes how many snapshots to keep. The log entries after a kept snapshot are kept too.

A *retention* is the limit on the age and the size of the history: a `HistorySection`.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable

from dengine_sm.config import HistorySection, NodeConfig

LEAST = 2
"""The least number of snapshots that are kept, so that one damaged snapshot loses nothing."""


def history_in(config: NodeConfig) -> HistorySection | None:
    """Return the retention that a configuration asks for, if any.

    A `[history]` section with both `max_age_s = 0` and `max_bytes = 0` asks for none.
    `dengine-sm config show` writes those defaults into every file, and they must not delete stored
    history.
    """
    history = config.history
    return as_stored(history) if any(history.limits) or history.ends_retention else None


def as_stored(history: HistorySection) -> HistorySection:
    """Return the retention that the data has once it follows `history`."""
    return history if any(history.limits) else HistorySection()


def covering(*retentions: HistorySection) -> HistorySection:
    """Return the shortest retention that keeps everything that any of `retentions` keeps."""
    set_limits = {*retentions} - {HistorySection()}
    if len(set_limits) < 2:
        return next(iter(set_limits), HistorySection())

    # In both limits, 0 means that there is no limit.
    sizes = [retention.max_bytes for retention in set_limits]
    age_s = max(retention.max_age_s or math.inf for retention in set_limits)
    return HistorySection(age_s, max(sizes) if all(sizes) else 0)


def kept_count(limits: HistorySection, starts: Iterable[tuple[float, int]]) -> int:
    """Return how many starting points of a replay are retained, at least `LEAST`.

    A starting point is a snapshot, or the empty state if the log is still whole.

    Args:
        limits: the retention; if it has no limit, the result is `LEAST`.
        starts: for each starting point, its age in seconds, and its size in bytes together with all
            newer snapshots and entries. The newest comes first, and the empty state last.
    """
    if not (limits.max_age_s or limits.max_bytes):
        return LEAST
    count = 0
    for age_s, size_bytes in starts:
        if 0 < limits.max_bytes < size_bytes:
            break
        count += 1
        if 0 < limits.max_age_s <= age_s:  # this starting point reaches back far enough
            break
    return max(count, LEAST)


def published_count(
    limits: HistorySection, snapshot_bytes: int, min_log_bytes: int, times_ms: Iterable[int]
) -> int:
    """Return how many published snapshots of a shared log are retained; see `kept_count`.

    The manifest has only the snapshots' times, `times_ms`, with the newest first. So each snapshot
    is assumed to have `snapshot_bytes`. The log after each is assumed to have the same size, or
    `min_log_bytes` if that is more.
    """
    bytes_per_start = snapshot_bytes + max(snapshot_bytes, min_log_bytes)
    ages_s = [*(time.time() - time_ms / 1000 for time_ms in times_ms), 0]
    return kept_count(
        limits, ((age_s, bytes_per_start * count) for count, age_s in enumerate(ages_s, 1))
    )
