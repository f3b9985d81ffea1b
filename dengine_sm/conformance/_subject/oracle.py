"""Computes the results and states that are expected of a machine that has applied a log."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import attrs

from dengine_sm.conformance._subject.driver import Driver
from dengine_sm.conformance.workload import Model
from dengine_sm.contract import Entry, Outcome

_LONG_GAP = 400


class Oracle:
    """Computes the expected results and states of a log, by applying the log to a model."""

    def __init__(self, new_model: Callable[[], Model], log: Sequence[Entry]) -> None:
        self._new_model = new_model
        self._log = log
        self._model: Model | None = None
        self._applied = 0
        self._results: dict[int, tuple[Outcome, bytes | None]] = {}
        self._states: dict[int, Mapping[str, Any]] = {}

    def result(self, index: int) -> tuple[Outcome, bytes | None]:
        """Return the expected outcome and value of the entry at a log index."""
        if index not in self._results:
            self.state(index)
        return self._results[index]

    def state(self, index: int) -> Mapping[str, Any]:
        """Return the expected answer of each read after the entry at a log index."""
        if index not in self._states:
            if self._model is None or index < self._applied:
                self._model = self._new_model()
                self._applied = 0

            # Cross a long gap in chunks. A machine may copy its large state for each chunk, and
            # would then take quadratic time for single entries.
            singles = _LONG_GAP if index < 3 * _LONG_GAP else 1
            while isinstance(self._model, OneByOne) and index - self._applied > singles:
                entries = self._log[self._applied : min(self._applied + 100, index)]
                self._results.update(enumerate(self._model.apply_all(entries), self._applied + 1))
                self._applied += len(entries)

            for entry in self._log[self._applied : index]:
                self._results[entry.index] = self._model.apply(entry)

            self._applied = index
            self._states[index] = self._model.state()

        return self._states[index]


@attrs.frozen
class OneByOne:
    """Supplies expected values from a second instance of the tested machine, fed single entries.

    If the workload has a model of its own, that model's values take precedence. The second instance
    then supplies only what the model lacks, such as the answers of queries.
    """

    driver: Driver
    model: Model | None
    """The model with which the workload predicts results and reads, or None if it has none. Its
    predictions take precedence over the answers of the machine in `driver`.
    """

    def apply(self, entry: Entry) -> tuple[Outcome, bytes | None]:
        return self.apply_all([entry])[0]

    def apply_all(self, entries: Sequence[Entry]) -> list[tuple[Outcome, bytes | None]]:
        results = [(result.outcome, result.value) for result in self.driver.apply(entries)]
        return [*map(self.model.apply, entries)] if self.model is not None else results

    def state(self) -> Mapping[str, Any]:
        if self.model is None:
            return {**self.driver.state()}
        return {**self.driver.state(), **self.model.state()}
