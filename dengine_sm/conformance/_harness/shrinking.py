"""Shrinks a failing history. The effort is counted in steps, so every host gets the same result."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar

T = TypeVar("T")

SHRINKING_STEPS = 20_000
"""The number of steps that all attempts to shrink one history may replay together."""
STEPS_OF_AN_ATTEMPT = 50
"""The steps that an attempt counts in addition to its own, for starting its machines."""


def shortened(
    steps: Sequence[T],
    fails: Callable[[list[T]], object],
    budget: float = SHRINKING_STEPS,
    size_of: Callable[[list[T]], int] = len,
) -> list[T]:
    """Shrink a list of steps by removing ever smaller runs, as long as `fails` stays true.

    It ends when no single step can be removed, or when the attempts have spent `budget`. `size_of`
    returns the number of steps that an attempt counts.
    """
    best, size = [*steps], max(len(steps) // 2, 1)
    while True:
        before = len(best)
        # Start at the end, because the steps after the failure are the easiest to remove.
        for end in range(before, 0, -size):
            if budget <= 0:
                return best
            fewer = best[: max(end - size, 0)] + best[end:]
            budget -= STEPS_OF_AN_ATTEMPT + size_of(fewer)
            best = fewer if fails(fewer) else best
        if size == 1 and len(best) == before:
            return best
        size = max(min(size, len(best)) // 2, 1)
