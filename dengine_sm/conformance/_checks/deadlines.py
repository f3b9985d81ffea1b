"""Tests the `next_deadline` and `on_deadline` of a machine that has four methods (DET-3)."""

from __future__ import annotations

from collections.abc import Sequence

import attrs

from dengine_sm._adapters.simple import deadlines
from dengine_sm._adapters.simple.adapter import alarm_of
from dengine_sm.conformance._commands.times import DAY_MS
from dengine_sm.conformance._subject.driver import Driver
from dengine_sm.conformance._subject.example_commands import at_once
from dengine_sm.conformance._subject.replicas import Replicas
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.contract import Entry

_EXACT_WAITS = 3
"""How many deadlines a history meets at their exact times, before it passes the rest at once."""
_LONGEST_WAIT_MS = 3660 * DAY_MS
_CLOCK_SHIFT_MS = 7 * DAY_MS + 1


def check_deadlines(trial: Trial) -> None:
    """Let the deadlines of random histories come, one by one and many at once."""
    histories: list[_History] = []

    def run(case: Case) -> None:
        histories.append(_History(case))
        histories[-1].run()

    trial.explore(run)
    if not trial.findings:
        # The commands of this history have one time, so their deadlines come together.
        trial.attempt(run, at_once([*trial.given_examples, *trial.commands[:100]]))

    if not (trial.findings or any(history.has_woken for history in histories)):
        trial.partly_tested("on_deadline", "give the workload a command that sets a deadline")


def ask_deadline(driver: Driver) -> int | None:
    """Call the author's `next_deadline` again, which the node does only after a change."""
    due_ms: int | None = driver.machine.runner.read_as_query(deadlines.deadline_of)
    return due_ms


class _History:
    """Applies the log of one case to replicas, and then waits for the deadlines that are left."""

    def __init__(self, case: Case) -> None:
        self._case = case
        self._replicas = Replicas(
            case, {"next_deadline()": lambda machine: machine.next_deadline()}
        )
        self._steady = self._replicas.steady
        alarm = alarm_of(self._steady.machine)
        assert alarm is not None
        self._alarm = alarm
        self._log: list[Entry] = []
        self.has_woken = False
        """Whether any entry has called `on_deadline`."""

    def run(self) -> None:
        """Note the first mistake as a finding of the case."""
        case = self._case
        for chunk in case.chunks:
            for entry in chunk:
                case.expect_results([entry], self._replicas.apply([self._noted(entry)]))
                self._check_deadline()
                if case.findings:
                    return

            case.expect_state("the state", self._steady)
            self._replicas.renew()

        for _ in range(_EXACT_WAITS):
            self._wait(beyond_ms=0)
        self._wait(beyond_ms=366 * DAY_MS)

    def _noted(self, entry: Entry) -> Entry:
        self._log.append(entry)
        self.has_woken |= self._alarm.is_due(entry.elapsed_ms)
        return entry

    def _wait(self, beyond_ms: int) -> None:
        """Apply an empty entry `beyond_ms` after the next deadline, and reload the replicas."""
        due_ms = self._alarm.due_ms
        if self._case.findings or due_ms is None or not self._log:
            return

        last = self._log[-1]
        wait_ms = max(0, due_ms - last.elapsed_ms) + beyond_ms
        if wait_ms > _LONGEST_WAIT_MS:  # an entry's time has to stay a date
            return

        time_ms = last.time_ms + wait_ms
        entry = Entry(last.index + 1, last.term, time_ms, last.elapsed_ms + wait_ms, b"")
        self._replicas.apply([self._noted(entry)])
        self._check_deadline()
        if not self._case.findings:
            self._replicas.compare()
            self._replicas.renew()

    def _check_deadline(self) -> None:
        """Check the deadline that the latest entry has left."""
        case = self._case
        entry = self._log[-1]
        due_ms = self._alarm.due_ms

        if self._alarm.was_left_due:
            expected = f"None, or a deadline after the entry's elapsed_ms of {entry.elapsed_ms}"
            case.add(
                "on_deadline() leaves the deadline due; let it handle everything whose deadline "
                "is at or before self.entry.elapsed_ms",
                expected,
                "a deadline that has passed, so a node would append an entry every second",
            )
        elif (repeated_ms := ask_deadline(self._steady)) != due_ms:
            what = "next_deadline() gives another result when it is called again"
            case.add(f"{what}; let it only read the state", repr(due_ms), repr(repeated_ms))
        elif due_ms is not None and self._follows_wall_clock(due_ms, self._log):
            case.add(
                "next_deadline() returns a wall-clock time, which would be due in decades; compute "
                "deadlines from self.entry.elapsed_ms",
                f"a time on the clock of elapsed_ms, which is {entry.elapsed_ms}",
                f"{due_ms}, which follows time_ms",
            )

    def _follows_wall_clock(self, due_ms: int, log: Sequence[Entry]) -> bool:
        """Tell whether a deadline moves with the log's wall-clock times.

        Its size alone cannot tell, because a command may ask for a delay of decades.
        """
        if not deadlines.is_wall_clock(due_ms, log[-1]):
            return False

        shifted = self._case.open(is_noted=False)
        shifted.apply([attrs.evolve(one, time_ms=one.time_ms + _CLOCK_SHIFT_MS) for one in log])
        return ask_deadline(shifted) == due_ms + _CLOCK_SHIFT_MS
