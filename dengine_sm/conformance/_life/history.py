"""Seeded histories of named steps, and the search for the shortest one that fails."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from random import Random

import attrs

from dengine_sm.conformance._harness.findings import Finding, describe_error, shown, shown_apart
from dengine_sm.conformance._harness.fork_server import ProcessFailedError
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
    """Return steps in random order, with each name as often as `counts` says, whatever the seed."""
    names = [name for name, count in counts.items() for _ in range(count)]
    rng.shuffle(names)
    return [Step(name, rng.getrandbits(32)) for name in names]


def shortest_failure(live: Live, history: Sequence[Step], budget_s: float) -> list[Finding]:
    """Run a history; if it fails, shrink it, and return a list with the shortest finding.

    The budget limits only the shrinking, so the verdict does not depend on the host's speed.
    """
    began_s = time.monotonic()
    finding = _attempt(live, history)
    if finding is None:
        return []
    if time.monotonic() - began_s > 10 * budget_s:  # each attempt may wait for a call that hangs
        return [finding]
    steps, end_s = [*history], time.monotonic() + budget_s
    size = len(steps)
    while size > 1:
        size = (size + 1) // 2
        # Start at the end, because the steps after the failure are the easiest to remove.
        for at in reversed(range(0, len(steps), size)):
            if time.monotonic() >= end_s:
                return [finding]
            fewer = steps[:at] + steps[at + size :]
            if (found := _attempt(live, fewer)) and found.what == finding.what:
                steps, finding = fewer, found
    return [finding]


def _attempt(live: Live, history: Sequence[Step]) -> Finding | None:
    lines: list[str] = []
    try:
        live(history, lines.append)
    except MismatchError as error:
        what, expected, observed = shown(error.args[0]), *shown_apart(*error.args[1:])
    except Exception as error:
        what, expected = "the last step of the history fails", "no exception"
        observed = str(error) if isinstance(error, ProcessFailedError) else describe_error(error)
    else:
        return None
    return Finding(what, expected, observed, tuple(lines))
