"""Counts durations in the buckets of a Prometheus histogram, cheaply enough for every append."""

from __future__ import annotations

from bisect import bisect_left
from itertools import accumulate

BOUNDS_S = tuple(2.0**n / 1000 for n in range(-4, 14))
"""The upper bounds of the buckets, from 62.5 µs to 8 s. One more bucket counts longer durations."""


class Durations:
    """A histogram of durations: a count for each bucket of `BOUNDS_S`, and the total time."""

    __slots__ = ("counts", "sum_s")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        self.sum_s = 0.0

    def add(self, duration_s: float, count: int = 1) -> None:
        """Record `count` events that each took `duration_s`."""
        self.counts[bisect_left(BOUNDS_S, duration_s)] += count
        self.sum_s += duration_s * count


def buckets_of(counts: list[int]) -> list[tuple[str, float]]:
    """Return the counts of `Durations` as the cumulative buckets of Prometheus."""
    return list(zip([*map(str, BOUNDS_S), "+Inf"], accumulate(counts), strict=True))
