"""Draws and shrinks the histories for the checks that run real nodes.

A *history* here is a list of named steps, such as "kill" or "snapshot". To *shrink* a failing
history is to search for a shorter one that fails in the same way.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from random import Random

import attrs

from dengine_sm.conformance._harness.findings import DifferenceError, Finding, shown, shown_apart
from dengine_sm.conformance._harness.fork_server import described
from dengine_sm.conformance._harness.shrinking import STEPS_OF_AN_ATTEMPT, shrunk
from dengine_sm.storage._model import MismatchError


@attrs.frozen
class Step:
    """One named event of a history, with the seed for its random choices.

    A step must be valid after any other steps, because shrinking removes some of them.
    """

    name: str
    seed: int = 0

    def rng(self) -> Random:
        """Return the source of this step's choices, which no other step affects."""
        return Random(self.seed)  # noqa: S311 - no secret


Note = Callable[[str], None]
"""A function that adds a line to the history of a finding. It is called before the action that the
line describes.
"""
Live = Callable[[Sequence[Step], Note], None]
"""A function that runs a history from an empty state, and cleans up. Any exception from it is a
failure of the plugin.
"""


def draw_history(rng: Random, counts: Mapping[str, int]) -> list[Step]:
    """Return a shuffled list of steps, in which each name occurs as often as `counts` says."""
    names = [name for name, count in counts.items() for _ in range(count)]
    rng.shuffle(names)
    return [Step(name, rng.getrandbits(32)) for name in names]


def shortest_failure(live: Live, history: Sequence[Step], attempts: float) -> list[Finding]:
    """Run a history, and shrink it if it fails.

    Return a list with the finding of the shortest failing history, or an empty list if the history
    passes. `attempts` is the budget for shrinking, as a number of shorter histories to try.
    """
    run = partial(_attempt, live)
    budget = attempts * STEPS_OF_AN_ATTEMPT
    return [shrunk(finding, history, run, budget, lambda _: 0) for finding in run(history)]


def _attempt(live: Live, history: Sequence[Step]) -> list[Finding]:
    """Run a history once, and return a list with its finding, or an empty list if it passes."""
    lines: list[str] = []
    try:
        live(history, lines.append)
    except Exception as error:
        what = "the last step of the history fails"
        expected = "no exception"
        observed, name = described(error)
        if isinstance(error, MismatchError):
            what = shown(error.args[0])
            expected, observed = shown_apart(*error.args[1:])
        sides = error.sides if isinstance(error, DifferenceError) else None
        return [Finding(what, expected, observed, tuple(lines), sides, error=name)]
    return []
