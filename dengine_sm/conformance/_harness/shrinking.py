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
"""The steps that each attempt costs for starting its machines, besides the steps that it runs."""
_LONG = 2500
"""A history gets the budget once more for each `_LONG` steps that it has. That is enough to halve
a long history.
"""


def shortened(
    steps: Sequence[T],
    fails: Callable[[list[T]], object],
    budget: float = SHRINKING_STEPS,
    size_of: Callable[[list[T]], int] = len,
) -> list[T]:
    """Shrink a list of steps by removing ever shorter stretches, as long as `fails` stays true.

    The search ends when no single step can be removed, or when the attempts have spent `budget`
    without removing a third of the steps. `size_of` returns the number of steps that a list costs.
    """
    best, size = [*steps], max(len(steps) // 2, 1)
    goal = math.inf
    budget_left = 0.0
    while True:
        length_before = len(best)
        # Start at the end, because the steps after the failure are the easiest to remove.
        for end in range(length_before, 0, -size):
            if (length := size_of(best)) < goal:
                goal = length * 2 / 3
                budget_left = budget * (1 + length // _LONG)
            if budget_left <= 0:
                return best
            fewer = best[: max(end - size, 0)] + best[end:]
            budget_left -= STEPS_OF_AN_ATTEMPT + size_of(fewer)
            best = fewer if fails(fewer) else best

        if size == 1 and len(best) == length_before:
            return best

        size = max(min(size, len(best)) // 2, 1)


def shrunk(
    finding: Finding, steps: Sequence[T], run: Callable[[list[T]], Iterable[Finding]], *limits: Any
) -> Finding:
    """Return the same finding from as few steps as possible; `limits` are those of `shortened`."""

    def fails(fewer: list[T]) -> bool:
        matches = [
            candidate
            for candidate in run(fewer)
            if (candidate.what, candidate.error) == (finding.what, finding.error)
        ]
        shortest[:] = matches or shortest
        return bool(matches)

    shortest = [finding]
    if not finding.has_hung:
        shortened(steps, fails, *limits)
    return shortest[0]
