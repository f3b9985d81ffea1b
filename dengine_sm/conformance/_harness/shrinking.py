"""Shrinks a failing history, which is a list of steps, to a shorter one that still fails.

The effort is limited by a count of replayed steps rather than by time, so that every host gets the
same result.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeVar

from dengine_sm.conformance._harness.findings import Finding

T = TypeVar("T")

SHRINKING_STEPS = 20_000
"""The default budget: how many steps the attempts may replay in all before shrinking gives up. The
budget is renewed whenever the history has lost a third of its steps.
"""
STEPS_OF_AN_ATTEMPT = 50
"""The fixed cost of one attempt, in steps. It stands for the time to start the machines."""
_LONG = 2500
"""For each `_LONG` steps of a history, the budget is granted once more. A long history thus has
enough budget to be halved.
"""
_SHORT_STRETCH = 4
"""A thorough search tries stretches of every length up to this one."""


def shortened(
    steps: Sequence[T],
    fails: Callable[[list[T]], object],
    budget: float = SHRINKING_STEPS,
    size_of: Callable[[list[T]], int] = len,
    *,
    is_thorough: bool = False,
) -> list[T]:
    """Shrink a list of steps by removing ever shorter stretches, as long as `fails` stays true.

    The search ends when no single step can be removed, or when the attempts have spent `budget`
    without removing a third of the steps. `size_of` returns the number of steps that a list costs.

    With `is_thorough`, the stretches overlap and have more lengths. That takes more attempts, but
    also removes neighbours that can only go together, such as two steps that undo each other.
    """
    best = [*steps]
    size = max(len(steps) // 2, _SHORT_STRETCH if is_thorough else 1)
    goal = math.inf
    budget_left = 0.0
    while True:
        length_before = len(best)
        stride = max(size // 2, 1) if is_thorough else size
        # Start at the end, because the steps after the failure are the easiest to remove.
        for end in range(length_before, 0, -stride):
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

        half = min(size, len(best)) // 2
        least = min(size - 1, _SHORT_STRETCH) if is_thorough else 1
        size = max(half, least, 1)


def shrunk(
    finding: Finding, steps: Sequence[T], run: Callable[[list[T]], Iterable[Finding]], *limits: Any
) -> Finding:
    """Shrink the steps that caused `finding`, and return the finding of the shortest failing run.

    `run` replays a list of steps, and returns its findings. A run counts as failing if one of them
    has the same `what` and `error` as `finding`. The finding of a hang is returned unchanged.
    `limits` are the arguments `budget` and `size_of` of `shortened`.
    """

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
