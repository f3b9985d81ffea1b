"""Tests one history against the clauses, each clause before those that depend on it.

A *history* is a sequence of log entries, with points at which a replica restarts or installs a
snapshot. The first test simply applies the entries. Each later test changes one circumstance of
that plain run, so the first test that fails names the cause.

The order matters: a machine that reads a clock fails every later comparison, and a query that
changes the state spoils a snapshot.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from itertools import groupby, takewhile
from typing import Any

import attrs

from dengine_sm._adapters.simple.adapter import Adapter
from dengine_sm.conformance._checks import hash_seeds
from dengine_sm.conformance._checks.determinism import expect_log_alone
from dengine_sm.conformance._checks.snapshot import has_its_checksum
from dengine_sm.conformance._commands.times import FIRST_TIME_MS
from dengine_sm.conformance._harness.findings import Finding, Sides, Steps, differ, shown
from dengine_sm.conformance._harness.shrinking import shortened
from dengine_sm.conformance._search.histories import History
from dengine_sm.conformance._subject import divergence
from dengine_sm.conformance._subject.driver import Driver
from dengine_sm.conformance._subject.subject import query_reads
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.contract import ApplyResult, Entry
from dengine_sm.entries import EntryBlock

_PLAIN_TIME = Entry(0, 1, FIRST_TIME_MS, 1, b"")
_MOST_READS = 400
"""`Diagnosis.with_reads` reads the state only around this many entries at the end of a history,
since reading a large state is slow.
"""


class Diagnosis:
    """Finds which clause of the contract a machine breaks on one history of commands.

    Each test method reruns the history with one circumstance changed, such as reads between the
    entries, so the first test that fails names the cause. Only findings under `clauses` count.
    """

    def __init__(self, trial: Trial, history: History, clauses: Container[str]) -> None:
        self._trial = trial
        self._history = history
        self._clauses = clauses
        self._reads = query_reads(history.queries)
        self.log: list[Entry] = []
        self._chunks: list[EntryBlock] = []
        for term, steps in groupby(history.steps, lambda step: step and step.term):
            if term:
                numbered = enumerate(filter(None, steps), len(self.log) + 1)
                self._chunks.append(
                    EntryBlock.of([attrs.evolve(entry, index=index) for index, entry in numbered])
                )
                self.log += self._chunks[-1]

        self.results: list[ApplyResult] = []
        """The result of each entry in `plain_run`, which applies one entry at a time, without reads
        between them.
        """
        self._state: dict[str, Any] = {}
        self.states: list[dict[str, Any]] = []
        """The machine's state before the first entry and after each entry, as the answers of all
        reads. The test `with_reads` fills this list; early states of a long history are empty.
        """

    def run(self, tests: Sequence[_Test]) -> tuple[_Test, Finding] | None:
        """Run `tests` in order; return the first that fails and its finding, or else None.

        A failure under a clause outside `clauses` is ignored. If `plain_run` has such a failure,
        the remaining tests are not run.
        """
        try:
            for test in tests:
                with Case(self._trial) as case:
                    self._trial.clause = TESTS[test]  # a test may change the clause as it goes
                    test(self, case)
                for finding in case.findings[:1]:
                    if (clause := finding.clause or self._trial.clause) in self._clauses:
                        return test, attrs.evolve(finding, clause=clause)
                    if test is Diagnosis.plain_run:  # the other tests need its results
                        return None

            return None
        finally:
            self._trial.discard()

    def plain_run(self, case: Case) -> None:
        """Apply the entries one at a time, and keep the results and state for the other tests.

        No command or read may raise, and each entry must have its result and advance
        `last_applied()`. A second machine, which gets no entries, must not share the first
        machine's state.
        """
        trial = self._trial
        bystander = case.open(is_noted=False)
        driver = case.open()
        trial.clause = self._clause_of_reads
        empty = bystander.state(self._reads)
        self._read_again(case, bystander, empty)
        if case.findings:
            return

        for entry in self.log:
            trial.clause = "APPLY-5"
            results = driver.apply(EntryBlock.of([entry]))
            trial.clause = "APPLY-1"
            case.expect("indices of the results", [entry.index], [item.index for item in results])
            if not case.findings:
                trial.clause = "APPLY-2" if entry.data and results[0].succeeded else "APPLY-5"
                case.expect("last_applied()", entry.log_id, driver.last_applied())

            if case.findings:
                return

            self.results += results

        trial.clause = "READ-5" if trial.workload.queries else "APPLY-5"
        self._state = driver.state(self._reads)
        now = bystander.state(self._reads)
        if not differ(now, self._state):
            trial.clause = "START-2"
            sides = Sides("before the commands of the first instance", "after them")
            case.expect_same(
                "another instance gets no command, but shares the state", empty, now, sides
            )

    def _one_by_one(self) -> list[EntryBlock]:
        """Return the log in chunks of one entry each.

        The chunks of a `SimpleStateMachine` are not split, because its `apply` gets single commands
        anyway.
        """
        if isinstance(self._trial.unstarted, Adapter):
            return self._chunks
        return [EntryBlock.of([entry]) for entry in self.log]

    def _read_again(self, case: Case, driver: Driver, state: dict[str, Any]) -> None:
        case.history.append(f"twice: {self._names(driver)}")
        sides = Sides("the first read", "the second read")
        case.expect_same(
            "a second read gives another answer", state, driver.state(self._reads), sides
        )
        case.history.pop()

    def _names(self, driver: Driver) -> str:
        """Return the names of the reads, for a history; the library's own `len` is left out."""
        names = [*{**driver.reads, **self._reads}]
        if len(names) > 1 and not self._has_own_len(driver):
            names.remove("len()")

        return ", ".join(names)

    def _has_own_len(self, driver: Driver) -> bool:
        """Tell whether the read `len()` runs the author's code, in the class or in the workload."""
        if not driver.has_four_methods or "len()" in self._trial.workload.reads:
            return True

        return "len" in driver.machine.runner.offered()

    @property
    def _clause_of_reads(self) -> str:
        return "READ-5" if self._trial.workload.queries else "READ-1"

    def watched(self, case: Case) -> None:
        """Test that applying uses no clock, randomness, environment, file or network."""
        if self.log and self._trial.subject.load:
            expect_log_alone(case, self._one_by_one())

    def repeated(self, case: Case) -> None:
        """Test that a second instance gives the same results and state as in `plain_run`."""
        driver = case.open()
        results = driver.apply_all(self._one_by_one())
        where = "in a second instance"
        sides = Sides("the first instance", "the second instance", had_same_calls=True)
        case.expect_same_results(
            f"result of an entry {where}", self.log, self.results, results, sides
        )
        state = driver.state(self._reads)
        if not case.findings:
            self._trial.clause = self._clause_of_reads
            self._read_again(case, driver, state)
        if not case.findings:
            self._trial.clause = "DET-1"
            case.expect_same(f"the state {where}", self._state, state, sides)

    def with_reads(self, case: Case) -> None:
        """Test that neither reads between the entries nor rejected commands change the state."""
        driver = case.open()
        self._trial.clause = self._clause_of_reads
        case.history.append(f"another run also reads before each entry: {self._names(driver)}")
        unread = len(self.log) - _MOST_READS
        self.states = [driver.state(self._reads) if unread <= 0 else {}]
        results: list[ApplyResult] = []
        may_expire = []
        for entry in self.log:
            may_expire.append(driver.may_expire(entry.elapsed_ms))
            results += driver.apply(EntryBlock.of([entry]))
            self.states.append(driver.state(self._reads) if entry.index >= unread else {})

        what = "an earlier read changes"
        sides = Sides("an instance without earlier reads", "an instance with them")
        case.expect_same_results(
            f"{what} the result of an entry", self.log, self.results, results, sides
        )
        case.expect_same(f"{what} a later answer", self._state, driver.state(self._reads), sides)

        for position in () if case.findings else self.still_rejections():
            if may_expire[position]:
                continue
            if self.states[position] and differ(*self.states[position : position + 2]):
                self._trial.clause = "APPLY-5"
                case.history = []
                case.note_log([self.log[: position + 1]])
                case.history.append(f"  which is rejected: {reason_of(results[position])}")
                what = "a rejected command changes the state"
                before, after = self.states[position : position + 2]
                case.expect_same(what, before, after, sides=None)
                return

    def still_rejections(self) -> list[int]:
        """Return the positions in `self.log` of the rejected commands that must change nothing.

        A rejection counts only if an earlier command with the same timestamps was accepted. The
        first entry with a later time could change the state even though its command is rejected,
        for example by letting something expire.
        """
        positions = []
        accepted_at = None
        for position, (entry, result) in enumerate(zip(self.log, self.results, strict=True)):
            times = entry.time_ms, entry.elapsed_ms
            if accepted_at == times and not result.succeeded:
                positions.append(position)
            accepted_at = times if result.succeeded and entry.data else accepted_at
        return positions

    def in_chunks(self, case: Case) -> None:
        """Test that applying many entries at once gives the same results and state as one by one.

        Afterwards, `last_applied()` and the checksum of a snapshot are checked too.
        """
        # A `SimpleStateMachine` gets single commands, whatever the chunks are.
        if isinstance(self._trial.unstarted, Adapter):
            return

        driver = case.open()
        results = driver.apply_all(self._chunks)
        indices = [item.index for item in results]
        expected = [item.index for item in self.log]
        if indices != expected:
            self._trial.clause = "APPLY-1"
            case.expect("indices of the results", expected, indices)
            return

        where = "as single entries and in chunks"
        sides = Sides("an instance that gets single entries", "an instance that gets chunks")
        case.expect_same_results(
            f"result of an entry, {where}", self.log, self.results, results, sides
        )
        case.expect_same(f"the state, {where}", self._state, driver.state(self._reads), sides)
        if self.log and not case.findings:
            self._trial.clause = "APPLY-2"
            case.expect("last_applied()", self.log[-1].log_id, driver.last_applied())

        if self.log and not case.findings:
            self._trial.clause = "SNAP-1"
            has_its_checksum(case, *case.snapshot(driver))

    def elsewhere(self, case: Case) -> None:
        """Test that a process with another hash seed and time zone gives the same answers."""
        if self._trial.subject.load:
            hash_seeds.expect_same_elsewhere(case, self._chunks, reads=self._reads)

    def with_reloads(self, case: Case) -> None:
        """Test that a replica that restarts or installs a snapshot gives the same answers."""
        case.findings += filter(
            None, [divergence.replay(self._trial, self._history.steps, self._reads)[0]]
        )


_Test = Callable[[Diagnosis, Case], None]
TESTS: dict[_Test, str] = {
    Diagnosis.plain_run: "START-2",
    Diagnosis.watched: "DET-2",
    Diagnosis.repeated: "DET-1",
    Diagnosis.with_reads: "READ-5",
    Diagnosis.in_chunks: "APPLY-4",
    Diagnosis.elsewhere: "DET-1",
    Diagnosis.with_reloads: "SNAP-2",
}
"""The tests of a `Diagnosis` in the order in which they run. Each has the clause under which its
findings are reported, unless the test sets another.
"""
IN_PROCESSES = Diagnosis.watched, Diagnosis.elsewhere
_NEED_PLAIN_RUN = Diagnosis.repeated, Diagnosis.with_reads, Diagnosis.in_chunks


def reason_of(result: ApplyResult) -> str:
    """Return why a command was rejected, as one line."""
    return shown(repr(result.value.decode(errors="replace"))) if result.value else "no reason given"


def repeats(
    trial: Trial, history: History, clauses: Container[str], test: _Test, finding: Finding
) -> Finding | None:
    """Check whether `history` reproduces `finding`; return the new finding if so, or else None.

    It does so if the same `test` fails on `history`, under the same clause.
    """
    tests: list[_Test] = [Diagnosis.plain_run, test] if test in _NEED_PLAIN_RUN else [test]
    found = Diagnosis(trial, history, clauses).run(tests)
    return found[1] if found and (found[0], found[1].clause) == (test, finding.clause) else None


def shortest(
    trial: Trial, history: History, clauses: Container[str], test: _Test, finding: Finding
) -> Finding:
    """Shrink the history on which `test` has failed; return the finding of the shortest version.

    If a test that precedes `test` in `TESTS` fails on the short history, that test's finding is
    returned instead.
    """

    def fails(steps: Steps) -> bool:
        nonlocal finding
        found = repeats(trial, attrs.evolve(history, steps=steps), clauses, test, finding)
        finding = found or finding
        return found is not None

    steps = [*history.steps]
    if not history.is_short:
        steps = shortened(steps, fails, trial.shrinking_steps)

    # Try to give all entries the same time, so that the finding shows times only if they matter.
    for time_of in filter(None, [_PLAIN_TIME, *steps[:1]]):
        at_one_time = [step and attrs.evolve(time_of, data=step.data) for step in steps]
        if fails(at_one_time):
            steps = shortened(at_one_time, fails, trial.shrinking_steps // 4)
            break

    # The tests that precede `test` are run on the short history too. On the longer history, one of
    # them may have been left out, or have passed by chance.
    history = attrs.evolve(history, steps=steps)
    preceding = [*takewhile(lambda other: other is not test, TESTS)]
    if earlier := Diagnosis(trial, history, clauses).run(preceding):
        return shortest(trial, history, clauses, *earlier)

    if test is Diagnosis.with_reloads:
        blamed = divergence.blame(trial, steps, query_reads(history.queries))
        return blamed if blamed and blamed.clause in clauses else finding

    return finding
