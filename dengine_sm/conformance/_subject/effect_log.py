"""Turns commands into log entries, for a machine that logs effects (`SupportsEvaluation`).

The commands run once, on a reference machine. The machines under test only apply the entries.

So commands may use clocks, random numbers and files, but applying an entry may not. A failure shows
an entry as `the effect of add('a', 1)`. A workload's `model` is compared with the reference
machine. The kit's seed fixes the commands and their times, but not the numbers that a command
draws from its `Machine`'s `self.random`.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from dengine_sm.conformance._subject.driver import Driver
from dengine_sm.contract import ApplyResult, Entry, Evaluator
from dengine_sm.errors import CorruptionError


class EffectLog:
    """A stand-in for a node, which runs commands and keeps the resulting log entries in a list.

    A `Machine` logs the effects of its commands instead of the commands. The evaluator that
    computes those effects needs a node (an `EvaluationContext`), and gets this object instead.

    Args:
        driver: the reference machine, which has started.
        directory: stands for the node's data directory.
    """

    node = ""
    max_entry_bytes = 1 << 20

    def __init__(self, driver: Driver, directory: Path) -> None:
        self.directory = directory
        self.entries: list[Entry] = []
        """All entries that were appended."""
        self._driver = driver
        self._like: Entry
        self._evaluator: Evaluator | None = None

    def evaluate(self, command: Entry) -> ApplyResult | None:
        """Run a command on the reference machine; return its result, or None if it does not parse.

        At least one entry is appended to `self.entries`, with the term and the times of `command`.
        A command that does not parse is appended as it is, to test how machines treat a malformed
        entry.
        """
        self._like = command
        return self._driver.run(self._evaluate(command.data))

    async def _evaluate(self, command: bytes) -> ApplyResult | None:
        count = len(self.entries)
        if self._evaluator is None:
            self._evaluator = self._driver.machine.open_evaluator(self)
            await self._evaluator.start()

        try:
            request = self._evaluator.parse(command)
        except TypeError:
            await self.append(command)
            return None

        outcome: ApplyResult | Exception = (await self._evaluator.commit([request]))[0]
        if isinstance(outcome, Exception):
            raise outcome
        if len(self.entries) == count:
            await self.append(b"")
        return outcome

    def close(self) -> None:
        """Close the evaluator."""
        if self._evaluator is not None:
            self._evaluator.close()

    # The evaluator calls the methods below.

    def machine(self) -> Any:
        """Return the reference machine."""
        return self._driver.machine

    def stamp(self) -> tuple[int, int]:
        """Return `time_ms` and `elapsed_ms` of the command that is being evaluated."""
        return self._like.time_ms, self._like.elapsed_ms

    async def append(self, entry: bytes) -> ApplyResult:
        """Add an entry to `self.entries`, and apply it to the reference machine."""
        index = self._driver.last_applied().index + 1
        self.entries.append(Entry(index, self._like.term, *self.stamp(), entry))
        result: ApplyResult = (await self.machine().apply_chunk(self.entries[-1:]))[0]
        return result

    def is_rebuilding(self) -> bool:
        """Return False: unlike a real node, this stand-in never rebuilds the machine's state."""
        return False

    async def wait_applied(self, index: int) -> None:
        """Return at once: `append` has applied every entry."""

    async def repair(self, damage: CorruptionError, machine: Any) -> None:
        """Raise the error instead of repairing the state, because the kit has damaged no file."""
        raise damage
