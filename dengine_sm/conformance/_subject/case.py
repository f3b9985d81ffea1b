"""One test case of a check: a log, the machines that apply it, and the expected results.

A *finding* is one way in which a machine breaks a clause. The case's *history* has a line of text
for each call so far, which a finding shows. A *read* is a named function that asks a machine about
its state, and the kit represents a state by the answers of all reads. A result or a state that is
*due* is the expected one.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import attrs

from dengine_sm._adapters.simple.adapter import Adapter
from dengine_sm.conformance._commands.times import FIRST_TIME_MS
from dengine_sm.conformance._harness.findings import Finding, Sides, differ, shown_apart
from dengine_sm.conformance._harness.fork_server import described
from dengine_sm.conformance._subject.calls import ChunkCall, spelled_out
from dengine_sm.conformance._subject.driver import NO_READS, Driver, Reads
from dengine_sm.conformance._subject.effect_log import EffectLog
from dengine_sm.conformance._subject.shapes import ShapeError
from dengine_sm.conformance.workload import Model
from dengine_sm.contract import ApplyResult, Entry, LogId, Outcome, SnapshotMetadata
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import QueryError
from dengine_sm.storage._model import MismatchError, ModelledEngine

if TYPE_CHECKING:
    from dengine_sm.conformance._subject.trial import Trial

Chunks = Sequence[Sequence[tuple[bytes, int]]]
"""A list of chunks, in which each command is paired with the milliseconds that pass before it."""

_GET = re.compile(r"\w+\.get\(")
_MOST_FINDINGS = 10
_LONG_GAP = 400
_YEAR_MS = 365 * 24 * 3600 * 1000
_BESIDE_THE_ORACLE = Sides("an undisturbed instance", "the instance with the history below")


class Case:
    """One test case of a check: a log in chunks, the machines that apply it, and the findings.

    As a context manager, it closes the machines, and turns an exception into a finding.

    Args:
        trial: the run of the check, which has the state machine under test.
        chunks: the commands.
        reads: more reads that show the state, besides those of the workload.
    """

    def __init__(self, trial: Trial, chunks: Chunks = (), reads: Reads = NO_READS) -> None:
        self.trial = trial
        self.reads = reads
        self.findings: list[Finding] = []
        self.history: list[str] = []
        self.clause = ""
        """The clause under which a new finding is reported; empty for the check's own clause."""
        self.chunks: list[EntryBlock] = []
        self.log: list[Entry] = []
        self._commands: dict[bytes, bytes | None] = {}
        """Maps the data of each log entry to the command that produced it, for a machine that logs
        the effects of commands, such as a `Machine`. If a command produced several entries, all but
        the last map to None.
        """
        self._drivers: list[Driver] = []
        self._engines: list[ModelledEngine] = []
        if chunks and trial.logs_effects:
            with self:
                self._evaluate(_blocks(chunks))
        else:
            self.chunks += _blocks(chunks)

        self.log += itertools.chain.from_iterable(self.chunks)
        self.ends = [0, *(chunk.last_id.index for chunk in self.chunks)]
        """The log index of each chunk's last entry, preceded by 0 for the empty state."""
        self.end_ids = {LogId.ZERO, *(chunk.last_id for chunk in self.chunks)}
        self.half = (len(self.chunks) + 1) // 2
        """The number of chunks in the first half of the log."""
        self.last_id = self.id_at(len(self.log))
        self.due = Oracle(self._new_model, self.log)

    def _evaluate(self, chunks: Iterable[EntryBlock]) -> None:
        """Build this case's log for a machine that logs the effects of commands, like a `Machine`.

        The commands run once on a reference machine, and the entries that they produce become the
        log.
        """
        driver = self.open()
        new_model = self.trial.workload.model
        model = new_model() if new_model else None
        with closing(EffectLog(driver, self.trial.directory())) as reference:
            for chunk in chunks:
                start = len(reference.entries)
                self.history.append("evaluate(commands)")
                for command in chunk:
                    words = self.trial.describe(command.data)
                    self.history.append(f"  at {command.elapsed_ms} ms: {words}")
                    count = len(reference.entries)
                    result = reference.evaluate(command)
                    *others, last = (entry.data for entry in reference.entries[count:])
                    self._commands |= {**dict.fromkeys(others), last: command.data}
                    if model is not None and result:
                        observed = result.outcome, result.value
                        self.expect("result of a command", model.apply(command), observed)

                if model is not None:
                    due = model.state()
                    state = driver.state()
                    self.expect("the state", due, {name: state.get(name) for name in due})

                self.chunks.append(EntryBlock.of(reference.entries[start:]))

        self.history = []

    def describe(self, data: bytes) -> str:
        """Return a log entry's data in readable words.

        If the entry holds the changes that a command made, the text is "the effect of", followed by
        that command.
        """
        command = self._commands.get(data, data)
        if command is None:
            return "an entry of the evaluator"
        words = self.trial.describe(command)
        return words if command == data else f"the effect of {words}"

    def __enter__(self) -> Case:
        self.trial.cases.append(self)
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> bool:
        if isinstance(error, MismatchError):
            self.clause = error.clause if isinstance(error, ShapeError) else self.clause
            self.add(*error.args)
        elif isinstance(error, Exception):
            call = next((line for line in reversed(self.history) if line[0] != " "), "the machine")
            observed, name = described(error)
            self.add(f"{call.partition('(')[0]} fails", "no exception", observed, error=name)

        self._note_reach()
        for driver in self._drivers:
            # A broken machine may fail to stop, which another check reports.
            with suppress(Exception):
                driver.close()

        self._drivers = []
        while self._engines:
            self._engines.pop().abandon()

        self.trial.cases.remove(self)
        return isinstance(error, Exception)

    def _note_reach(self) -> None:
        for driver in self._drivers:
            self.trial.note_reach("entries", driver.applied)
        for engine in self._engines:
            self.trial.note_reach("keys", len(engine.written))
            self.trial.note_reach("written_mib", engine.written_bytes >> 20)
            self.trial.note_reach("key_bytes", max(map(len, engine.written), default=0))

    def open(
        self,
        directory: Path | None = None,
        *,
        start: bool = True,
        name: str = "",
        is_noted: bool = True,
        applied: Iterable[Sequence[Entry]] = (),
    ) -> Driver:
        """Construct a machine, and start it.

        Args:
            directory: the machine's directory; by default, a new one.
            start: whether to start the machine.
            name: distinguishes this machine's calls from those of others in the history.
            is_noted: whether the history shows the machine's calls. It always shows a read that
                fails.
            applied: chunks that the machine applies after its start.
        """
        driver = self.trial.subject.open(self.trial.state_directory(directory), start=False)
        driver.reads.update(self.reads)
        self._drivers.append(driver)
        driver.note = partial(self._note, name) if is_noted else self._note_read
        if start:
            driver.start()
            driver.apply_all(applied)
        return driver

    def open_engine(self, directory: Path | None = None, name: str = "") -> ModelledEngine:
        """Open a machine's storage engine for direct tests; see `open` for the arguments."""
        directory = self.trial.state_directory(directory)
        self._engines.append(self.trial.subject.open_engine(directory, partial(self._note, name)))
        return self._engines[-1]

    def _note(self, name: str, line: str) -> None:
        """Add a call of the machine `name` to the history.

        Of several consecutive `get` calls, only the last is kept.
        """
        if self.history and _GET.match(line) and _GET.match(self.history[-1]):
            self.history.pop()
        if name and isinstance(line, ChunkCall):
            line = ChunkCall.of(line.entries, line.has_four_methods, f"{name}: ")
        elif name and line[0] != " ":
            line = f"{name}: {line}"
        self.history.append(line)

    def _note_read(self, line: str) -> None:
        if line.startswith("the read"):
            self.history.append(line)

    def note_log(self, chunks: Iterable[Sequence[Entry]]) -> None:
        """Add a line for each chunk to the history that findings show, without applying anything.

        This is for chunks that were applied elsewhere, such as in another process.
        """
        has_four_methods = isinstance(self.trial.unstarted, Adapter)
        self.history += [ChunkCall.of(chunk, has_four_methods) for chunk in chunks]

    def snapshot(self, driver: Driver) -> tuple[SnapshotMetadata, Path]:
        """Write a snapshot into a new directory; return the arguments for `Driver.install`."""
        directory = self.trial.directory() / "snapshot"
        return driver.snapshot(directory), directory

    def restart_if_durable(self, driver: Driver) -> None:
        """Restart a machine, unless its state is only in memory."""
        if self.trial.subject.is_durable:
            driver.restart()

    def close(self, driver: Driver) -> None:
        """Stop a machine for good now, instead of at the end of the case."""
        self._note_reach()
        self._drivers.remove(driver)
        driver.note("stop()")
        driver.close()

    def _new_model(self) -> Model:
        new_model = self._reference
        if new_model and not (self.trial.workload.queries or self.reads):
            return new_model()
        return _OneByOne(self.open(is_noted=False), new_model() if new_model else None)

    @property
    def _reference(self) -> Callable[[], Model] | None:
        return None if self.trial.logs_effects else self.trial.workload.model

    def add(self, what: str, expected: str, observed: str, **fields: Any) -> None:
        """Record a finding, with the calls that led to it; the arguments are those of `Finding`.

        Nothing is recorded if a finding has the same `what`, or if the case has `_MOST_FINDINGS`.
        """
        if len(self.findings) < _MOST_FINDINGS and all(
            finding.what != what for finding in self.findings
        ):
            fields = {"clause": self.clause, "steps": self._noted_log() or self.log, **fields}
            self.findings.append(Finding(what, expected, observed, self.lines(), **fields))

    def _noted_log(self) -> list[Entry]:
        """Return the log entries that the history shows as applied, in the order of the log.

        If the history does not show the log's first entry, return an empty list.
        """
        calls = [line for line in self.history if isinstance(line, ChunkCall)]
        entries = {entry.index: entry for call in calls for entry in call.entries}
        return [entries[index] for index in sorted(entries)] if 1 in entries else []

    def lines(self) -> tuple[str, ...]:
        """Return the history so far, as the lines of a finding.

        If the history does not show the entries of the log, the lines begin with the whole log.
        """
        lines = self.history
        if lines and not self._noted_log():
            lines = [ChunkCall.of(chunk, False, "the log: ") for chunk in self.chunks] + lines

        for entry in (
            driver.machine.runner.entry for driver in self._drivers if driver.has_four_methods
        ):
            # If `apply` hangs, the rest of its chunk has not run, so leave those entries out.
            if entry and lines and isinstance(last := lines[-1], ChunkCall):
                begun = [given for given in last.entries if given.index <= entry.index] or [entry]
                lines = [*lines[:-1], ChunkCall.of(begun, True, last.prefix)]
        return tuple(spelled_out(lines, self.describe))

    def expect(self, what: str, expected: Any, observed: Any) -> None:
        """Note a finding if two values differ; the check goes on."""
        if expected != observed:
            self.add(what, *shown_apart(expected, observed))

    def expect_agreement(self, what: str, one: Any, other: Any, sides: Sides) -> None:
        """Note a finding if two answers of the plugin differ; either may be the wrong one."""
        if one != other:
            self.add(what, *shown_apart(one, other), sides=sides)

    def expect_same(
        self,
        what: str,
        due: Mapping[str, Any],
        state: Mapping[str, Any],
        sides: Sides | None,
    ) -> None:
        """Note a finding for the first read whose answer differs between two states.

        `sides` is None if `due` is known to be right.
        """
        for name in due:
            if differ(due[name], state[name]):
                shown = self._shown_read(name, due, state)
                self.add(what, *shown, sides=sides, read=name)
                return

    def _shown_read(self, name: str, *states: Mapping[str, Any]) -> tuple[str, str]:
        """Return the answers of one read in two states, as texts that show their difference."""
        values = (state.get(name) for state in states)
        texts = ("QueryError" if value is QueryError else repr(value) for value in values)
        first, second = shown_apart(*texts)
        if isinstance(self.trial.unstarted, Adapter):
            name = name.removeprefix("handle_")
        return f"{name} = {first}", f"{name} = {second}"

    def expect_same_results(
        self,
        what: str,
        entries: Sequence[Entry],
        one: Sequence[ApplyResult],
        other: Sequence[ApplyResult],
        sides: Sides,
    ) -> None:
        """Note a finding for the first entry whose result differs between two runs."""
        for position, pair in enumerate(zip(one, other, strict=True)):
            if pair[0] != pair[1]:
                command = self.describe(entries[position].data)
                first, second = (f"{command}: {text}" for text in shown_apart(*map(_words, pair)))
                self.add(what, first, second, sides=sides)
                return

    def apply(self, driver: Driver, *chunks: Sequence[Entry]) -> None:
        """Apply chunks to a machine, and compare its results with the expected results."""
        for chunk in chunks:
            self.expect_results(chunk, driver.apply(chunk))

    def expect_results(self, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        """Note a finding if the result of an entry differs from the expected result."""
        for entry, result in zip(entries, results, strict=False):
            outcome, value = self.due.result(entry.index)
            expected = ApplyResult(entry.index, outcome, value)
            if self._reference:
                self.expect("result of an entry", expected, result)
            else:
                self.expect_agreement("result of an entry", expected, result, _BESIDE_THE_ORACLE)

    def expect_state(self, what: str, driver: Driver, last: LogId | None = None) -> None:
        """Compare a machine's state with the state that is expected at its `last_applied()`.

        Args:
            what: names the state in a finding.
            driver: the machine.
            last: what `last_applied()` must be, if that is known.
        """
        observed = driver.last_applied()
        if last is not None:
            self.expect(f"last_applied() of {what}", last, observed)
        self.expect_state_at(what, observed, driver.state())

    def expect_state_at(self, what: str, last: LogId | None, state: Mapping[str, Any]) -> None:
        """Compare the answers of reads with the expected state after the entry `last`.

        Nothing is compared if `last` is None.
        """
        if last is None:
            return

        if last != self.id_at(last.index):
            self.expect(f"last_applied() of {what}", "the id of an entry in the log", str(last))
            return

        due = self.due.state(last.index)
        wrong = [name for name in state if name not in due or due[name] != state[name]]
        if wrong:
            expected, observed = self._shown_read(wrong[0], due, state)
            is_modelled = bool(self._reference) and not wrong[0].startswith("handle_query(")
            what = f"{what}, compared at its last_applied()"
            sides = None if is_modelled else _BESIDE_THE_ORACLE
            self.add(what, expected, observed, sides=sides, read=wrong[0])

    def id_at(self, index: int) -> LogId | None:
        """Return the id of an entry; None if the log has no such index."""
        if not 0 < index <= len(self.log):
            return None if index else LogId.ZERO
        return LogId(self.log[index - 1].term, index)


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
            while isinstance(self._model, _OneByOne) and index - self._applied > singles:
                entries = self._log[self._applied : min(self._applied + 100, index)]
                self._results.update(enumerate(self._model.apply_all(entries), self._applied + 1))
                self._applied += len(entries)

            for entry in self._log[self._applied : index]:
                self._results[entry.index] = self._model.apply(entry)

            self._applied = index
            self._states[index] = self._model.state()

        return self._states[index]


@attrs.frozen
class _OneByOne:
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


def _words(result: ApplyResult) -> str:
    outcome = "applied" if result.succeeded else "rejected"
    return f"entry {result.index} is {outcome}, {result.value!r}"


def _blocks(chunks: Chunks) -> Iterator[EntryBlock]:
    """Yield chunks of commands as the blocks of entries that a node passes to a machine.

    The term rises every three chunks, and the wall clock jumps by a year every four.
    """
    index = 1
    elapsed_ms = 1
    for number, chunk in enumerate(chunks):
        times = []
        for _, wait_ms in chunk:
            elapsed_ms += wait_ms
            times.append((FIRST_TIME_MS + number // 4 * _YEAR_MS + elapsed_ms, elapsed_ms))
        yield EntryBlock(index, 1 + number // 3, times, [command for command, _ in chunk])
        index += len(chunk)
