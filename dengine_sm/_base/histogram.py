"""Durations in buckets: cheap enough for every append, and what Prometheus calls a histogram."""

from __future__ import annotations

from bisect import bisect_left

BOUNDS_S = tuple(2.0**n / 1000 for n in range(-4, 14))
"""Upper bounds of the buckets, from 62.5 µs to 8 s; the last bucket has what takes longer."""


class Durations:
    """How often something took how long."""

    __slots__ = ("counts", "sum_s")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        self.sum_s = 0.0

    def add(self, duration_s: float, count: int = 1) -> None:
        """Count what took so long, `count` times."""
        self.counts[bisect_left(BOUNDS_S, duration_s)] += count
        self.sum_s += duration_s * count
