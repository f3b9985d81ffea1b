"""A machine that keeps running, and replicas that lose their memory and must agree with it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import attrs

from dengine_sm.conformance._harness.case import Case
from dengine_sm.conformance._harness.driver import Driver
from dengine_sm.conformance._harness.findings import differ
from dengine_sm.contract import ApplyResult, Entry, LogId, Survives
from dengine_sm.entries import EntryBlock

_RESTARTED = "a replica that restarted"
_INSTALLED = "a replica that installed a snapshot"


class Replicas:
    """Machines that apply the same entries.

    Args:
        case: takes the findings.
        reads: besides those of the workload.
    """

    def __init__(self, case: Case, reads: Mapping[str, Callable[[Any], Any]] | None = None) -> None:
        self._case = case
        self._reads = reads or {}
        self.steady = case.open()
        """Never restarts."""
        self.steps: list[Entry | None] = []
        """The entries so far; None stands for `renew`."""
        self._last = Entry(0, 1, 1, 1, b"")
        self._others: dict[str, Driver] = {}
        self._directory = case.trial.directory()
        if case.trial.subject.survives is not Survives.NOTHING:
            self._others[_RESTARTED] = case.open(self._directory, name=_RESTARTED)

    def apply(self, chunk: Sequence[Entry]) -> list[ApplyResult]:
        """Apply a chunk everywhere, and compare the results."""
        self.steps += chunk
        results = self.steady.apply(chunk)
        for name, other in self._others.items():
            observed = other.run(other.machine.apply_chunk(chunk))
            for pair in zip(results, observed, strict=True):
                self._case.expect(f"result of an entry on {name}", *pair)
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
        is_due(self.steady.machine, last.elapsed_ms)  # a node asks, and it may raise
        times = last.time_ms + duration_ms, last.elapsed_ms + duration_ms
        self.apply(EntryBlock(last.index + 1, last.term, [times], [b""]))

    def is_still(self) -> bool:
        """Tell whether an entry from `propose` does nothing besides its command."""
        return self._last.index > 0 and not is_due(self.steady.machine, self._last.elapsed_ms)

    def state(self, driver: Driver | None = None) -> dict[str, Any]:
        """Return what the reads show, by default of the steady machine."""
        driver = driver or self.steady
        self._case.history.append("a read")  # stays if it raises, and names the finding
        state = driver.state() | {name: read(driver.machine) for name, read in self._reads.items()}
        self._case.history.pop()
        return state

    def compare(self) -> None:
        """Expect equal states."""
        due = self.state()
        for name, other in self._others.items():
            last = self._last.log_id if self._last.index else LogId.ZERO
            self._case.expect(f"last_applied() of {name}", last, other.last_applied())
            expect_same(self._case, f"the state of {name}", due, self.state(other))

    def renew(self) -> None:
        """Restart one replica, replace the other by a snapshot, and compare."""
        case = self._case
        self.steps.append(None)
        if _RESTARTED in self._others:
            case.close(self._others[_RESTARTED])
            self._others[_RESTARTED] = case.open(self._directory, name=_RESTARTED)
        if _INSTALLED in self._others:
            case.close(self._others[_INSTALLED])
        directory = case.trial.directory() / "snapshot"
        metadata = self.steady.snapshot(directory)
        self._others[_INSTALLED] = case.open(name="another machine")
        self._others[_INSTALLED].install(metadata, directory)
        self.compare()


def expect_same(case: Case, what: str, due: Mapping[str, Any], state: Mapping[str, Any]) -> None:
    """Note the first read that differs between two states."""
    for name in due:
        if differ(due[name], state[name]):
            case.expect(what, {name: due[name]}, {name: state[name]})
            return


def is_due(machine: Any, elapsed_ms: int) -> bool:
    """Tell whether the next entry does something besides its command."""
    due_ms = machine.next_deadline() if hasattr(machine, "next_deadline") else None
    return due_ms is not None and due_ms <= elapsed_ms
