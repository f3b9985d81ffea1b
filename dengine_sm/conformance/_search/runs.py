"""Runs one sequence of commands and queries for `GuidedSearch`, on a new machine.

A value in a command or query may be a `Reference` to a value in an earlier answer. At a *reload*, a
new replica takes over the machine's state, from a snapshot or by a restart, to be compared with it.

The search measures its work in *steps*. An ordinary command or query (a `Step`) costs about one
step, and the `*_IN_A_STEP` and `_STEPS_OF_*` constants convert other work into steps.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from time import process_time
from typing import Any, NamedTuple

import attrs

from dengine_sm._adapters.simple.adapter import Adapter
from dengine_sm.conformance._checks import hash_seeds
from dengine_sm.conformance._commands.messages import Message, Reference, converted, values_of
from dengine_sm.conformance._commands.times import FIRST_TIME_MS
from dengine_sm.conformance._harness.findings import differ
from dengine_sm.conformance._search.histories import History
from dengine_sm.conformance._subject.driver import Driver
from dengine_sm.conformance._subject.shapes import read
from dengine_sm.conformance._subject.subject import query_reads
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.contract import ApplyResult, Entry
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import QueryError

_MOST_QUERIES = 8
_MOST_WATCHED = 150
"""After this many entries, a run stops comparing the state before and after a rejected command,
because reading the state takes long.
"""
_STATEMENTS_IN_A_STEP = 200
_BYTES_IN_A_STEP = 1000
_ENTRIES_IN_A_STEP = 4000
"""The cost of a command or query grows by one step for each this many entries in the log, since a
machine with a large state is slower.
"""
_LAST_TIME_MS = FIRST_TIME_MS + 50 * 365 * 86_400_000
"""The latest time that an entry can get. A correct machine need not handle dates in a far future.
"""
_STEPS_OF_A_START = 20
_STEPS_OF_A_PROCESS = 60


@attrs.frozen
class Step:
    """A command or a query, with the time that passes before it."""

    kind: int
    """The number of the example command or query from which `message` was derived."""
    message: Message
    is_query: bool = False
    wait_ms: int = 0


Plan = Iterator[Step | None]
"""The steps of a run, which may depend on its answers so far. A None asks for a reload."""


class Done(NamedTuple):
    """A step that has run."""

    step: Step
    is_accepted: bool
    counts: dict[int, int]
    """For each probe, how often its statement has run during the step."""
    answer: bytes


class Run:
    """Runs one plan of steps, and notices cheaply whether the machine may have broken a clause.

    If so, it sets `is_suspicious`. A suspicion is not yet a finding: `Diagnosis` then tests the
    run's history, and names the clause.

    Args:
        trial: the trial that provides the machine.
        is_watchful: whether to compare the state before and after each rejected command.
        reloads: whether to reload a replica at each None of the plan. If false, the run only
            records those positions for `history`.
        until_s: the processor time of this process at which the run ends early.
    """

    def __init__(
        self,
        trial: Trial,
        *,
        is_watchful: bool = False,
        reloads: bool = True,
        until_s: float = math.inf,
    ) -> None:
        self._until_s = until_s
        self._trial = trial
        self._is_watchful = is_watchful
        self._has_replica = reloads
        self._most_cost = trial.effort(3000, 80_000, 2_500_000)

        self.steps: list[Step | None] = []
        """The steps that have begun, including one that has raised."""
        self.done: list[Done] = []
        self.accepted: list[Step] = []
        self.answers: dict[int, list[bytes]] = defaultdict(list)
        """The non-empty answers of the accepted steps so far, by `Step.kind`."""
        self.ids: set[tuple[int, int]] = set()
        """The (`Step.kind`, position) of the values in answers that are probably ids, because an
        accepted command has referred to them.
        """
        self.query_errors: list[tuple[bytes, QueryError]] = []

        self.is_suspicious = False
        self.cost = 0.0
        """The work that the run has taken, in steps. A long or slow step counts as several."""
        self.time_ms = FIRST_TIME_MS

        self._log: list[Entry] = []
        self._results: list[ApplyResult] = []
        self._reloads: list[int] = []
        self._queries: dict[bytes, bool] = {}
        """For each query so far, whether it got an answer rather than a `QueryError`. The query
        that was asked last comes last.
        """
        self._accepted_at_ms = 0

    def follow(self, plan: Plan, *, restarts: bool = False, elsewhere: bool = False) -> None:
        """Run the steps of a plan, and compare the machine with a replica.

        At each None of the plan, a new replica installs a snapshot of the machine. With `restarts`,
        the replica instead replays the log and restarts. The replica then repeats the later
        commands. A run that was created with `reloads=False` has no replica.

        With `elsewhere`, a process with another hash seed finally repeats all commands, provided
        that the subject can be loaded there. The run ends early if it becomes suspicious, or
        exceeds its limit on cost or time.
        """
        trial = self._trial
        with Case(trial) as case:
            driver = self._open(case, name="")
            replica = None
            for chunk in trial.with_settings([]):
                self._apply(driver, chunk[0][0])

            while True:
                begin = len(self._log)
                has_more = _in_its_thread(driver, lambda: self._until_reload(driver, plan))
                if replica:
                    self._compare(driver, replica, begin)
                if self.is_suspicious or not has_more:
                    break
                self._reloads.append(len(self._log))
                if self._has_replica:
                    replica = self._restarted(case) if restarts else self._installed(case, driver)

            if elsewhere and self._log and trial.subject.load and not self.is_suspicious:
                self._compare_elsewhere(driver)

        self.is_suspicious |= bool(case.findings)
        trial.discard()

    def history(self, *, reloads_before: int | None = None) -> History:
        """Return the commands that have run as a `History`, with all references resolved.

        The history has the run's reloads, and one more at its end. `reloads_before` adds a reload
        before the step at that position in `self.done`.
        """
        positions = {*self._reloads, len(self._log)}
        if reloads_before is not None:
            positions.add(sum(not done.step.is_query for done in self.done[:reloads_before]))
        steps: list[Entry | None] = [*self._log]
        for position in sorted(positions, reverse=True):
            steps.insert(position, None)
        return History(steps, self._asked(), uses_processes=True)

    def _asked(self) -> list[bytes]:
        """Return the latest `_MOST_QUERIES` queries, preferring those that were answered."""
        return sorted(self._queries, key=self._queries.__getitem__)[-_MOST_QUERIES:]

    def _open(self, case: Case, *directory: Any, name: str = "a replica") -> Driver:
        self.cost += _STEPS_OF_A_START
        return case.open(*directory, name=name)

    def _installed(self, case: Case, driver: Driver) -> Driver:
        replica = self._open(case)
        replica.install(*case.snapshot(driver))
        return replica

    def _restarted(self, case: Case) -> Driver:
        directory = self._trial.directory()
        first = self._open(case, directory)
        if self._log:
            first.apply_unnoted(EntryBlock.of(self._log))
        case.close(first)
        return self._open(case, directory)

    def _compare(self, driver: Driver, replica: Driver, begin: int) -> None:
        """Let the replica catch up, and mark the run as suspicious if it differs from the machine.

        The replica applies the log from position `begin` on. Unlike the machine, it has not been
        sent the queries between those entries.
        """
        if later := self._log[begin:]:
            results = replica.apply(EntryBlock.of(later))
            self.is_suspicious |= results != self._results[begin:]
        self.is_suspicious |= differ(self._state(driver), self._state(replica))

    def _compare_elsewhere(self, driver: Driver) -> None:
        trial = self._trial
        reads = query_reads(self._asked())
        self.cost += _STEPS_OF_A_PROCESS
        chunks = [EntryBlock.of(self._log)]
        [there] = trial.spawn(hash_seeds.replay, trial.directory(), chunks, reads)
        self.is_suspicious |= there.results != self._results
        self.is_suspicious |= differ(self._state(driver), there.state)
        if hash_seeds.has_exact_deadlines(trial):
            self.is_suspicious |= driver.due_ms() != there.deadlines[self._log[-1].index]

    def _state(self, driver: Driver) -> dict[str, Any]:
        asked = self._asked()
        self.cost += (len(driver.reads) + len(asked)) / 4
        return driver.state(query_reads(asked))

    def _until_reload(self, driver: Driver, plan: Plan) -> bool:
        """Run steps up to the plan's next None; return False if the run has ended instead."""
        for step in plan:
            self.steps.append(step)
            if step is None:
                return True
            self._do(driver, step)
            if self.is_suspicious or self.cost > self._most_cost or process_time() > self._until_s:
                break
        return False

    def _do(self, driver: Driver, step: Step) -> None:
        take = self._trial.probes.take
        form = step.message.form
        data = step.message.encoded(
            lambda reference: converted(self.value_of(reference), reference.example, form)
        )
        self.time_ms = min(self.time_ms + step.wait_ms, _LAST_TIME_MS)

        # The first command at a later time may let something expire, even if it is rejected. So the
        # state is compared only if a command was already accepted at the present time.
        elapsed_ms = 1 + self.time_ms - FIRST_TIME_MS
        is_still = self._accepted_at_ms == self.time_ms and not driver.may_expire(elapsed_ms)
        is_watched = self._is_watchful and is_still and len(self._log) < _MOST_WATCHED
        before = self._state(driver) if is_watched and not step.is_query else None

        take()
        is_accepted, answer = (self._ask if step.is_query else self._apply)(driver, data)
        counts = take()
        answer = bytes(answer or b"")  # a bytearray is not hashable
        self.done.append(Done(step, is_accepted, counts, answer))

        self.cost += 1 + sum(counts.values()) / _STATEMENTS_IN_A_STEP
        self.cost += (len(data) + len(answer)) / _BYTES_IN_A_STEP
        self.cost += len(self._log) / _ENTRIES_IN_A_STEP

        if is_accepted and answer:
            self.answers[step.kind].append(answer)

        if is_accepted and data and not step.is_query:
            self.accepted.append(step)
            self.ids.update(
                (reference.kind, reference.position) for reference in step.message.references
            )
            self._accepted_at_ms = self.time_ms
        elif before is not None:
            self.is_suspicious |= differ(before, self._state(driver))

    def _apply(self, driver: Driver, command: bytes) -> tuple[bool, bytes | None]:
        index = len(self._log) + 1
        times = (self.time_ms, 1 + self.time_ms - FIRST_TIME_MS)
        self._log.append(Entry(index, 1, *times, command))
        driver.note_chunk(self._log[-1:])
        (result,) = driver.apply_unnoted(EntryBlock(index, 1, [times], [command]))
        self._results.append(result)
        return result.succeeded, result.value

    def _ask(self, driver: Driver, query: bytes) -> tuple[bool, bytes | None]:
        self._queries.pop(query, None)
        self._queries[query] = True
        try:
            return True, read(driver.machine, "handle_query", query)
        except QueryError as exc:
            self._queries[query] = False
            self.query_errors.append((query, exc))
            return False, None

    def reference(self, kind: int, position: int, back: int, example: Any) -> Reference:
        """Return a `Reference` to a value in one of the answers so far to steps of this `kind`.

        `back` counts from the latest answer, and wraps around: -1 selects the oldest answer, and a
        number that is too large still selects an answer.
        """
        return Reference(kind, position, back % max(len(self.answers.get(kind, ())), 1), example)

    def pinned(self, step: Step) -> Step:
        """Return the step with references that keep pointing at the same answers as now.

        A reference usually counts back from the latest answer, so each new answer changes its
        target. A pinned reference counts from the oldest answer instead.
        """
        message = step.message
        for field in message.fields:
            path = field.path
            value = field.value
            if isinstance(value, Reference) and (count := len(self.answers.get(value.kind, ()))):
                message = message.holding(
                    path, attrs.evolve(value, back=value.back % count - count)
                )
        return attrs.evolve(step, message=message)

    def value_of(self, reference: Reference) -> Any:
        """Return the value that a reference points at, or its `example` if there is none."""
        if answers := self.answers.get(reference.kind):
            answer = answers[-1 - reference.back % len(answers)]
            with suppress(IndexError):
                return values_of(answer)[reference.position][1]
        return reference.example

    def accepted_answers(self) -> set[bytes]:
        """Return the distinct answers of the accepted commands."""
        pairs = zip(self._log, self._results, strict=False)
        return {
            bytes(result.value or b"") for entry, result in pairs if entry.data and result.succeeded
        }


def _in_its_thread(driver: Driver, function: Callable[[], bool]) -> bool:
    """Call `function` in the machine's own thread, if the machine has one.

    That is much faster than switching to the machine's thread for each command.
    """
    if getattr(driver.machine.apply_chunk, "__func__", None) is Adapter.apply_chunk:
        return bool(driver.machine.runner.thread.call(function))
    return function()
