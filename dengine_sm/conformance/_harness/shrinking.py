"""Shrinks a failing history. The effort is counted in steps, so every host gets the same result."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeVar

from dengine_sm.conformance._harness.findings import Finding

T = TypeVar("T")

SHRINKING_STEPS = 20_000
"""The number of steps that attempts to shrink a history may replay without much progress."""
STEPS_OF_AN_ATTEMPT = 50
"""The steps that an attempt counts in addition to its own, for starting its machines."""
_LONG = 2500
"""The budget is granted once more for this many steps, which suffices to halve a long history."""


def shortened(
    steps: Sequence[T],
    fails: Callable[[list[T]], object],
    budget: float = SHRINKING_STEPS,
    size_of: Callable[[list[T]], int] = len,
) -> list[T]:
    """Shrink a list of steps by removing ever smaller runs, as long as `fails` stays true.

    It ends when no single step can be removed, or when the attempts have spent `budget` without
    removing a third of the steps. `size_of` returns the number of steps that an attempt counts.
    """
    best, size = [*steps], max(len(steps) // 2, 1)
    goal = math.inf
    left = 0.0
    while True:
        before = len(best)
        # Start at the end, because the steps after the failure are the easiest to remove.
        for end in range(before, 0, -size):
            if (length := size_of(best)) < goal:
                goal = length * 2 / 3
                left = budget * (1 + length // _LONG)
            if left <= 0:
                return best
            fewer = best[: max(end - size, 0)] + best[end:]
            left -= STEPS_OF_AN_ATTEMPT + size_of(fewer)
            best = fewer if fails(fewer) else best

        if size == 1 and len(best) == before:
            return best

        size = max(min(size, len(best)) // 2, 1)


def shrunk(
    finding: Finding, steps: Sequence[T], run: Callable[[list[T]], Iterable[Finding]], *limits: Any
) -> Finding:
    """Return the same finding from as few steps as possible; `limits` are those of `shortened`."""

    def fails(fewer: list[T]) -> bool:
        same = [one for one in run(fewer) if (one.what, one.error) == (finding.what, finding.error)]
        found[:] = same or found
        return bool(same)

    found = [finding]
    if not finding.has_hung:
        shortened(steps, fails, *limits)
    return found[0]
