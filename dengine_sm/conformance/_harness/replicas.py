"""A machine that keeps running, and replicas that lose their memory and must agree with it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import attrs

from dengine_sm.conformance._harness.case import Case
from dengine_sm.conformance._harness.driver import Driver, Reads
from dengine_sm.contract import ApplyResult, Entry, LogId
from dengine_sm.entries import EntryBlock

_RESTARTED = "a replica that restarted"
_INSTALLED = "a replica that installed a snapshot"


class Replicas:
    """Machines that apply the same entries.

    Args:
        case: the case that takes the findings.
        reads: more reads to compare, besides those of the workload.
    """

    def __init__(self, case: Case, reads: Reads | None = None) -> None:
        self._case = case
        self._reads = reads
        self.steady = case.open()
        """This machine never restarts."""
        self.steps: list[Entry | None] = []
        """The entries so far; None stands for `renew`."""
        self._last = Entry(0, 1, 1, 1, b"")
        self._others: dict[str, Driver] = {}
        self._directory = case.trial.directory()
        if case.trial.subject.is_durable:
            self._others[_RESTARTED] = case.open(self._directory, name=_RESTARTED)

    def apply(self, chunk: Sequence[Entry]) -> list[ApplyResult]:
        """Apply a chunk everywhere, and compare the results."""
        self.steps += chunk
        results = self.steady.apply(chunk)
        for name, other in self._others.items():
            observed = other.run(other.machine.apply_chunk(chunk))
            for pair in zip(results, observed, strict=True):
                self._case.expect_agreement(f"result of an entry on {name}", *pair)
        self._last = chunk[-1]
        return results

    def propose(self, *commands: bytes) -> list[ApplyResult]:
        """Apply commands as the next chunk, at the time of the last entry."""
        first = self._last.index + 1
        entries = [
            attrs.evolve(self._last, index=index, data=command)
            for index, command in enumerate(commands, first)
        ]
        return self.apply(EntryBlock.of(entries))

    def wait(self, duration_ms: int) -> None:
        """Let time pass, with an empty entry."""
        last = self._last
        self.steady.is_due(last.elapsed_ms)  # a node asks, and it may raise
        times = last.time_ms + duration_ms, last.elapsed_ms + duration_ms
        self.apply(EntryBlock(last.index + 1, last.term, [times], [b""]))

    def is_still(self) -> bool:
        """Tell whether an entry from `propose` does nothing besides its command."""
        return self._last.index > 0 and not self.steady.is_due(self._last.elapsed_ms)

    def state(self, driver: Driver | None = None) -> dict[str, Any]:
        """Return what the reads show, by default of the steady machine."""
        driver = driver or self.steady
        self._case.history.append("a read")  # stays if it raises, and names the finding
        state = driver.state(self._reads)
        self._case.history.pop()
        return state

    def compare(self) -> None:
        """Expect equal states."""
        due = self.state()
        for name, other in self._others.items():
            last = self._last.log_id if self._last.index else LogId.ZERO
            self._case.expect(f"last_applied() of {name}", last, other.last_applied())
            self._case.expect_same(f"the state of {name}", due, self.state(other))

    def renew(self) -> None:
        """Restart one replica, replace the other by a snapshot, and compare."""
        case = self._case
        self.steps.append(None)
        if _RESTARTED in self._others:
            case.close(self._others[_RESTARTED])
            self._others[_RESTARTED] = case.open(self._directory, name=_RESTARTED)
        if _INSTALLED in self._others:
            case.close(self._others[_INSTALLED])
        snapshot = case.snapshot(self.steady)
        self._others[_INSTALLED] = case.open(name="another machine")
        self._others[_INSTALLED].state()  # a cache of these answers must not outlast the install
        self._others[_INSTALLED].install(*snapshot)
        self.compare()
