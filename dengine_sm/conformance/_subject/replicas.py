"""Compares a machine that keeps running with replicas that restart or install a snapshot.

Either of those events is a *reload*. States are compared by the answers of *reads*, which are named
functions that ask a machine about its state.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from dengine_sm.conformance._harness.findings import Sides
from dengine_sm.conformance._subject.driver import Driver, Reads
from dengine_sm.conformance._subject.trial import Case
from dengine_sm.contract import ApplyResult, Entry, LogId
from dengine_sm.entries import EntryBlock

_STEADY = "the replica that kept running"
RESTARTED = "a replica that restarted"
_INSTALLED = "a replica that installed a snapshot"
_CLAUSES = {RESTARTED: "CRASH-2", _INSTALLED: "SNAP-2"}


class Replicas:
    """Several instances of the machine under test, which get the same entries and must agree.

    One instance keeps running. The others are restarted or rebuilt from a snapshot along the way.

    Args:
        case: the case that takes the findings.
        reads: more reads to compare, besides those of the workload.
    """

    def __init__(self, case: Case, reads: Reads | None = None) -> None:
        self._case = case
        self._reads = reads
        self.steady = case.open()
        """The machine that never restarts, with which the other replicas are compared."""
        self.steps: list[Sequence[Entry] | None] = []
        """The chunks that were applied so far, with None for each call of `renew`."""
        self._last = Entry(0, 1, 1, 1, b"")
        self.others: dict[str, Driver] = {}
        """The replicas that `renew` restarts or replaces from a snapshot, by their names in
        findings.
        """
        self.directory = case.trial.directory()
        if case.trial.subject.is_durable:
            self.others[RESTARTED] = case.open(self.directory, name=RESTARTED)

    def _each(self) -> Iterator[tuple[str, Driver]]:
        """Yield the name and the driver of each replica besides `steady`.

        While the caller works on a replica, a finding counts under that replica's clause: CRASH-2
        for the one that restarts, and SNAP-2 for the one that installs snapshots.
        """
        for name, other in self.others.items():
            # Before the first reload, neither clause applies, so the check's own clause is used.
            self._case.clause = _CLAUSES[name] if _INSTALLED in self.others else ""
            yield name, other
        self._case.clause = ""

    def apply(self, chunk: Sequence[Entry]) -> list[ApplyResult]:
        """Apply a chunk to all replicas, compare their results, and return those of `steady`."""
        self.steps.append(chunk)
        results = self.steady.apply(chunk)
        for name, other in self._each():
            try:
                observed = other.apply_unnoted(chunk)
            except Exception:
                other.note_chunk(chunk)
                raise
            what = f"result of an entry on {name}"
            self._case.expect_same_results(what, chunk, results, observed, Sides(_STEADY, name))

        self._last = chunk[-1]
        return results

    def propose(self, *commands: bytes) -> list[ApplyResult]:
        """Apply commands as the next chunk, with the same timestamp as the previous entry."""
        last = self._last
        times = [(last.time_ms, last.elapsed_ms)] * len(commands)
        return self.apply(EntryBlock(last.index + 1, last.term, times, [*commands]))

    def wait(self, duration_ms: int) -> None:
        """Let time pass, with an empty entry."""
        last = self._last
        # A node calls `next_deadline` too, and a faulty machine may raise there.
        self.steady.is_due(last.elapsed_ms)
        times = last.time_ms + duration_ms, last.elapsed_ms + duration_ms
        self.apply(EntryBlock(last.index + 1, last.term, [times], [b""]))

    def is_still(self) -> bool:
        """Tell whether time alone cannot change the state when `propose` applies its next entry.

        That holds if an entry with the same time was applied already, and no deadline of the
        machine is due. A rejected command must then leave the state exactly as it was.
        """
        return self._last.index > 0 and not self.steady.is_due(self._last.elapsed_ms)

    def state(self, driver: Driver | None = None) -> dict[str, Any]:
        """Return the answers of all reads on `driver`, or by default on `self.steady`."""
        return (driver or self.steady).state(self._reads)

    def compare(self) -> None:
        """Note a finding if a replica's state or `last_applied()` differs from that of `steady`."""
        due = self.state()
        for name, other in self._each():
            last = self._last.log_id if self._last.index else LogId.ZERO
            self._case.expect(f"last_applied() of {name}", last, other.last_applied())
            self._case.expect_same(
                f"the state of {name}", due, self.state(other), Sides(_STEADY, name)
            )

    def renew(self) -> None:
        """Reload the replicas, and compare them with `steady`, the machine that keeps running.

        One replica is replaced by a new machine that installs a snapshot of `steady`. If the state
        survives a restart, a second replica is restarted.
        """
        case = self._case
        self.steps.append(None)
        if RESTARTED in self.others:
            case.clause = _CLAUSES[RESTARTED]
            case.close(self.others[RESTARTED])
            self.others[RESTARTED] = case.open(self.directory, name=RESTARTED)
            self.after_reload(RESTARTED)

        case.clause = _CLAUSES[_INSTALLED]
        if _INSTALLED in self.others:
            case.close(self.others[_INSTALLED])

        snapshot = case.snapshot(self.steady)
        self.others[_INSTALLED] = installed = case.open(name="another machine")
        installed.note("all reads, on its empty state")
        installed.state()  # a cache of these answers must not outlast the install
        installed.install(*snapshot)
        self.after_reload(_INSTALLED)
        self.compare()

    def after_reload(self, name: str) -> None:
        """Do nothing. A subclass may change the replica `name` here, before it is compared."""
