"""Names the method behind a finding of a class with four methods, where its clause would mislead.

A clause points to `apply` or `load`, although the difference may begin in `save` or at a deadline.
So the finding's history is *traced*: it is replayed, and the machine is observed after each entry.
A second trace changes one circumstance, and the first moment at which both differ names the method.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import attrs

from dengine_sm._adapters.simple.adapter import Adapter, alarm_of
from dengine_sm._adapters.simple.definition import DEADLINE_METHODS
from dengine_sm._base.reporting.source_lines import defined_at
from dengine_sm.conformance._checks.deadlines import ask_deadline
from dengine_sm.conformance._harness.findings import Finding, Steps, differ
from dengine_sm.conformance._search.kept_changes import advice_to_begin
from dengine_sm.conformance._search.lost_attributes import reads_named, steps_with_reloads
from dengine_sm.conformance._subject.driver import Driver, Reads
from dengine_sm.conformance._subject.source import lines_at
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.contract import Entry

_MOST_STEPS = 400
"""A longer history is not traced, because reading the state after each entry is slow."""
_HASH_SEEDS = 1, 3, 5, 7

_SAVE_CHANGES = "save has changed the state"
_NEXT_DEADLINE_CHANGES = "next_deadline has changed the state"
_AT_NEXT_DEADLINE = (
    "the difference begins at a deadline: next_deadline gives another result, so on_deadline runs "
    "at another entry"
)
_AT_ON_DEADLINE = (
    "the difference begins at a deadline: next_deadline gives the same result, but on_deadline "
    "leaves another state"
)
_RESTORE_EXACTLY = (
    "let save and load restore the state exactly, let next_deadline and on_deadline use only that "
    "state, and sort a set before you iterate over it"
)
_AVOID_HASHES = (
    "compute and handle deadlines from the state and self.entry alone; hash() differs between "
    "processes, so use zlib.crc32 instead, and sort a set before you iterate over it"
)


@attrs.frozen
class _Moment:
    """What a machine shows after one step of a history."""

    answers: object
    """The results of the step, and the answers of all reads."""
    due_ms: float | None
    has_woken: bool
    """Whether the step was a call of `on_deadline`."""


_Trace = list[_Moment]
_Reload = Callable[[Driver], Driver]
"""Is called at each reload of a history, and returns the machine with which the trace goes on."""


def with_method_at_fault(trial: Trial, finding: Finding) -> Finding:
    """Return a finding with the cause, the source lines and the advice that traces can add."""
    steps = steps_with_reloads(finding)
    is_traceable = 0 < len(steps) <= _MOST_STEPS and not finding.error
    if not (is_traceable and isinstance(trial.unstarted, Adapter)):
        return finding

    try:
        return _explained(trial, finding, _Tracer(trial, steps, reads_named(finding.read)))
    finally:
        trial.discard()


def _explained(trial: Trial, finding: Finding, tracer: _Tracer) -> Finding:
    def blame(cause: str, advice: str, *methods: str) -> Finding:
        source = lines_at(defined_at(trial.unstarted.runner.cls, name) for name in methods)
        return attrs.evolve(finding, cause=cause, remedy=advice, source=source)

    if finding.clause.startswith(("READ", "DET-2")):  # such a finding names its own line or read
        return finding

    has_deadlines = alarm_of(trial.unstarted) is not None
    plain = tracer.here()
    difference = _first_difference(plain, tracer.here())

    # A changed circumstance explains nothing if two plain traces differ already.
    if difference is None:
        if has_deadlines and _first_difference(plain, tracer.here(asks_again=True)):
            advice = "let next_deadline only read the state, and move the change into on_deadline"
            return blame(_NEXT_DEADLINE_CHANGES, advice, "next_deadline")
        if tracer.has_reloads and _first_difference(plain, tracer.saving()):
            advice = "let save only read the state, because replicas save at different entries"
            return blame(_SAVE_CHANGES, advice, "save")

    if finding.clause == "APPLY-5":
        return attrs.evolve(finding, remedy=advice_to_begin(trial, finding.steps))
    if not has_deadlines:
        return finding

    follows_reload = False
    if difference is None and tracer.has_reloads:
        difference = _first_difference(plain, tracer.reloading())
        follows_reload = difference is not None
    if difference is None and finding.clause == "DET-1":
        differences = (_first_difference(plain, other) for other in tracer.elsewhere())
        difference = next(filter(None, differences), None)

    if difference is None or not (cause := _cause_at_deadline(*difference)):
        return finding

    # Correct deadline methods differ too, if `load` or `apply` has left them another state.
    causes = "\n".join(filter(None, [finding.cause, cause]))
    if follows_reload or finding.cause:
        return blame(causes, _RESTORE_EXACTLY, "save", "load", *DEADLINE_METHODS)
    if difference[0].has_woken:
        return blame(causes, _AVOID_HASHES, *DEADLINE_METHODS)
    return blame(causes, _AVOID_HASHES, "apply", *DEADLINE_METHODS)


def _first_difference(one: _Trace, other: _Trace) -> tuple[_Moment, _Moment] | None:
    for first, second in zip(one, other, strict=False):  # an exception ends a trace early
        if differ(first.answers, second.answers) or first.due_ms != second.due_ms:
            return first, second
    return None


def _cause_at_deadline(one: _Moment, other: _Moment) -> str:
    """Say how the first differing moments begin at a deadline; empty if they do not."""
    if not differ(one.answers, other.answers):
        return _AT_NEXT_DEADLINE
    return _AT_ON_DEADLINE if one.has_woken else ""


class _Tracer:
    """Traces one history under several circumstances."""

    def __init__(self, trial: Trial, steps: Steps, reads: Reads) -> None:
        self._trial = trial
        self._steps = steps
        self._reads = reads
        self.has_reloads = None in steps

    def here(self, *, asks_again: bool = False) -> _Trace:
        """Trace without reloads; with `asks_again`, each entry gets one more `next_deadline`."""
        return self._run(lambda case, driver: driver, asks_again=asks_again)

    def saving(self) -> _Trace:
        """Trace a machine that saves at each reload, and goes on."""

        def save(case: Case, driver: Driver) -> Driver:
            case.snapshot(driver)
            return driver

        return self._run(save)

    def reloading(self) -> _Trace:
        """Trace a machine that is replaced from its snapshot at each reload."""

        def reload(case: Case, driver: Driver) -> Driver:
            loaded = case.open()
            loaded.install(*case.snapshot(driver))
            case.close(driver)
            return loaded

        return self._run(reload)

    def elsewhere(self) -> Iterator[_Trace]:
        """Yield the traces of processes with other hash seeds."""
        trial = self._trial
        for hash_seed in _HASH_SEEDS if trial.subject.load is not None else ():
            trace: _Trace = []
            with Case(trial):
                arguments = trial.directory(), self._steps, self._reads
                trace += trial.spawn(_trace_new_machine, *arguments, hash_seed=hash_seed)
            yield trace

    def _run(self, reload: Callable[[Case, Driver], Driver], *, asks_again: bool = False) -> _Trace:
        trace: _Trace = []
        with Case(self._trial) as case:
            at_reload = partial(reload, case)
            trace += _trace(case.open(), self._steps, self._reads, at_reload, asks_again=asks_again)
        return trace


def _trace_new_machine(
    subject: Subject, directory: Path, steps: Steps, reads: Reads
) -> Iterator[_Moment]:
    return _trace(subject.open(directory), steps, reads, lambda driver: driver, asks_again=False)


def _trace(
    driver: Driver, steps: Steps, reads: Reads, reload: _Reload, *, asks_again: bool
) -> Iterator[_Moment]:
    for step in _with_entries_for_deadlines(steps):
        has_woken = step is not None and driver.is_due(step.elapsed_ms)
        if step is None:
            driver = reload(driver)
        results = [] if step is None else driver.apply([step])
        if asks_again:
            ask_deadline(driver)

        due_ms = driver.due_ms()
        yield _Moment((results, driver.state(reads)), due_ms, has_woken)


def _with_entries_for_deadlines(steps: Steps) -> Iterator[Entry | None]:
    """Put an empty entry before each command, so that `on_deadline` has a moment of its own."""
    index = 0
    for step in steps:
        if step is None:
            yield None
            continue

        for data in dict.fromkeys([b"", step.data]):
            index += 1
            yield attrs.evolve(step, index=index, data=data)
