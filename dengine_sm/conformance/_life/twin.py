"""The general check of a state machine: whatever happens to a node, it agrees with its twin."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import attrs

from dengine_sm.conformance._harness.case import FIRST_TIME_MS
from dengine_sm.conformance._harness.driver import Driver
from dengine_sm.conformance._harness.findings import differ, expect, require, shown
from dengine_sm.conformance._harness.fork_server import ProcessDiedError
from dengine_sm.conformance._harness.subject import key_reads
from dengine_sm.conformance._harness.trial import Trial
from dengine_sm.conformance._life.history import Note, Step, shortest_failure
from dengine_sm.conformance._life.node import Action, Host, Report, perform, source_of
from dengine_sm.conformance._life.steps import START, Script, histories
from dengine_sm.contract import LogId
from dengine_sm.kv import KeyValueStateMachine, MemoryEngine

_FAULTS = ("does not open", "trying an older snapshot", "the state was not closed")
"""The warnings of a node that has worked around a fault of its machine."""


def live_beside_a_twin(trial: Trial) -> None:
    """Run histories up to the first that fails, and keep its shortest form."""
    for history in histories(trial):
        trial.keep(shortest_failure(partial(_live, trial), history, 3 * trial.shrinking_s))
        if trial.findings:
            return


def _live(trial: Trial, history: Sequence[Step], note: Note) -> None:
    actions = [*Script(trial).actions(history)]
    last_look = actions[-2]
    with ExitStack() as stack:
        stack.callback(trial.discard)
        stack.callback(source_of(trial.subject).discard_tree, root := trial.directory())
        twins = _Twins(trial, [stack.enter_context(closing(one)) for one in _open_twins(trial)])
        for part in _by_process(actions):
            process = trial.spawn(perform, str(root), twins.last.index, twins.times, part)
            try:
                for action in part:
                    note(action.words)
                    twins.follow(report := next(process))
                    if action.method is Host.look:
                        twins.compare(report, action.args[0], is_last=action is last_look)
            except ProcessDiedError:
                if action.method is not Host.die:
                    raise
            finally:
                process.kill()
                process.wait()


def _by_process(actions: Sequence[Action]) -> Iterator[Sequence[Action]]:
    starts = [at for at, action in enumerate(actions) if action is START]
    return (actions[at:end] for at, end in zip(starts, [*starts[1:], None], strict=True))


def _open_twins(trial: Trial) -> Iterator[Driver]:
    if trial.is_only_an_engine:  # a twin on the same engine could repeat its mistakes
        twin = trial.subject.drive(KeyValueStateMachine(trial.directory(), MemoryEngine(Path())))
        twin.start()
        yield twin
    else:
        yield from (trial.subject.open(trial.state_directory()) for _ in range(2))


@attrs.define
class _Twins:
    """Machines that get the node's entries and nothing else.

    Comparing states takes reads, which may change a faulty machine. So the first twin is read
    whenever the node is, and the second only at the end.
    """

    trial: Trial
    drivers: Sequence[Driver]
    last: LogId = LogId.ZERO
    times: tuple[int, int] = (FIRST_TIME_MS, 0)

    def follow(self, report: Report) -> None:
        for warning in report.warnings:
            is_fault = any(fault in warning for fault in _FAULTS)
            require("a warning of the node", not is_fault, "none", warning)
        observed = {result.index: result for result in report.results}
        for chunk in report.chunks:
            self.last, self.times = chunk.last_id, chunk.times[-1]
            for twin in self.drivers:
                results = twin.run(twin.machine.apply_chunk(chunk))
                for command, due in zip(chunk.payloads, results, strict=True):
                    if (result := observed.get(due.index, due)) != due:
                        _differ("a result", self.trial.describe(command), due, result)

    def compare(self, report: Report, keys: Sequence[bytes], *, is_last: bool) -> None:
        assert report.state is not None
        expect("last_applied() of the node", self.last, report.last_applied)
        for twin in self.drivers if is_last else self.drivers[:1]:
            for name, due in twin.state(key_reads(keys)).items():
                if differ(due, report.state[name]):
                    _differ("the state", name, due, report.state[name])


def _differ(what: str, name: str, due: object, observed: object) -> None:
    expected, found = (f"{name[:100]}: {shown(repr(one))}" for one in (due, observed))
    require(f"{what} of the node, compared with its undisturbed twin", False, expected, found)
