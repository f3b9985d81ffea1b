"""Random sequences of calls on a `Machine`, and the shortest one that shows each failure.

A sequence is chosen while it runs, so that a call can take an id that an earlier one returned or
stored. Hypothesis only draws the other arguments.
"""

from __future__ import annotations

import itertools
import logging
import shutil
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Any, TypeAlias
from uuid import UUID

import attrs
from hypothesis.errors import Unsatisfiable
from hypothesis.strategies import SearchStrategy

from dengine_sm.application import CommandFailed, Machine, Operation, Rejected, result_of
from dengine_sm.application._hosted.conformance.arguments import (
    Arguments,
    Strategies,
    parts_of,
    reusable_classes,
)
from dengine_sm.application._runtime.state_machine import logger
from dengine_sm.application._types.pydantic_support import is_model
from dengine_sm.application._types.records import compared, has_fields, is_record, values_of
from dengine_sm.conformance._commands.times import AWKWARD_TIMES_MS, FIRST_TIME_MS, shown_time
from dengine_sm.conformance._harness.findings import Finding, describe_error, shown
from dengine_sm.conformance._subject.case import Case
from dengine_sm.conformance._subject.effect_log import EffectLog
from dengine_sm.conformance._subject.tally import Tally
from dengine_sm.conformance._subject.trial import MOST_FINDINGS, Trial, draw
from dengine_sm.contract import Entry

Invariants: TypeAlias = Mapping[str, Callable[[Any], object]]
Origin: TypeAlias = tuple[int, type, int]
"""Identifies a value across runs of a sequence: the number of the step that first returned or
stored it, its class, and its position among that step's new values of the class.
"""

_WAITS_MS = (1, 10, 1000, 100_000, 3_600_000, 366 * 86_400_000)
_MOST_ITEMS = 50
"""The search takes reusable values from at most this many items of a container. Shrinking tries at
most this many simpler values for an argument.
"""
_MOST_CHARS = 200
_LARGEST_COUNT = 1000
"""An integer beyond this limit is reused only for an argument that is an id, because a command may
take another argument as the count of a loop.
"""


@attrs.frozen
class Step:
    """One step of a sequence: a call of the method `name`, or a wait if the name is empty."""

    number: int
    name: str = ""
    arguments: Arguments = attrs.field(factory=dict)
    origins: Mapping[str, Origin] = attrs.field(factory=dict)
    """For each argument that reuses an earlier value, where that value came from. Shrinking runs
    the steps again, and has to find the value anew, because a random id differs in each run.
    """
    wait_ms: int = 0


class Search:
    """Searches for failures of a `Machine` by running random sequences of calls.

    Args:
        trial: the running conformance test, which opens the machines and collects the failures.
        machine: the class of those machines.
        given: the user's Hypothesis strategies for arguments.
        invariants: the functions to check after each step. If there are any, a call that raises is
            not reported as a failure.
    """

    def __init__(
        self,
        trial: Trial,
        machine: type[Machine],
        given: Strategies,
        invariants: Invariants | None = None,
    ) -> None:
        self._trial, self._invariants, self._rng = trial, invariants or {}, trial.rng
        self._calls = machine.operations
        count = trial.effort(30, 200, 1000)
        self._samples = {
            name: [
                _sample(part, count, self._rng.getrandbits(32)) for part in parts_of(call, given)
            ]
            for name, call in self._calls.items()
        }
        self._reusable = {name: reusable_classes(call, given) for name, call in self._calls.items()}
        self._outcomes: dict[str, Counter[str]] = defaultdict(Counter)
        """How often each method has raised each error. The empty text counts the successful calls.
        """
        self._accepted: dict[str, list[Arguments]] = defaultdict(list)
        """For each method, the drawn arguments with which it has succeeded. They are used again,
        because such calls build the state that other calls need.
        """
        self._time_ms = FIRST_TIME_MS
        """The wall-clock time at which the present sequence begins."""
        self.tally = Tally()

    def run(self) -> None:
        """Run random sequences of calls; report each new failure with a shortened sequence."""
        findings = self._trial.findings
        times_ms = itertools.cycle([FIRST_TIME_MS] * 6 + AWKWARD_TIMES_MS * 3)
        for _ in range(self._trial.effort(30, 200, 3000)):
            self._time_ms = next(times_ms)
            run = self._run(self._random_steps)
            self.tally.states |= run.states
            calls = (step for step in run.steps if step.name)
            for step, error in zip(calls, run.errors, strict=False):
                self._outcomes[step.name][error] += 1
                if not (self._calls[step.name].is_read_only or error.startswith("CommandFailed")):
                    self.tally.count(step.name.encode(), error or None)
                if not error and not step.origins:
                    self._accepted[step.name].append(step.arguments)
            for what, (finding, length) in run.findings.items():
                if what not in findings and len(findings) < MOST_FINDINGS:
                    findings[what] = self._shrink(finding, run.steps[:length])

    def never_succeeded(self) -> list[dict[str, Any]]:
        """Return the name, call count and most frequent error of each method that always raised."""
        found = []
        for name in self._calls:
            outcomes = self._outcomes[name]
            if not outcomes[""]:
                error = outcomes.most_common(1)[0][0] if outcomes else "no arguments were drawn"
                found.append({"name": name, "calls": outcomes.total(), "error": error})
        return found

    def _run(self, steps: Callable[[Values], Iterable[Step]]) -> CallSequence:
        state_dir, node_dir = self._trial.directory(), self._trial.directory()
        with _timer_failures() as failures, Case(self._trial) as case:
            run = CallSequence(self._invariants, failures, self._time_ms)
            with closing(EffectLog(case.open(state_dir), node_dir)) as reference:
                run.perform(reference, steps(run.values))
        for finding in case.findings:  # the machine itself has raised
            run.note("the sequence", finding.expected, finding.observed)
        for directory in (state_dir, node_dir):
            shutil.rmtree(directory)
        return run

    def _random_steps(self, values: Values) -> Iterator[Step]:
        rng = self._rng
        names = ["", *(name for name, parts in self._samples.items() if all(parts))]
        # The weights are uneven, so that some sequences only fill the state, and others also drain
        # it.
        weights = [0.05 + rng.random() ** 2 for _ in names]
        length = self._trial.effort(30, 50, 80)
        for number, name in enumerate(rng.choices(names, weights, k=length)):
            if not name:
                yield Step(number, wait_ms=rng.choice(_WAITS_MS))
                continue
            if self._accepted[name] and rng.random() < 0.3:
                yield Step(number, name, rng.choice(self._accepted[name]))
                continue
            arguments, origins = dict[str, Any](), {}
            for part in self._samples[name]:
                arguments |= rng.choice(part)
            for argument, classes in self._reusable[name].items():
                if (known := values.matching(argument, classes)) and rng.random() < 0.6:
                    recent = known[-rng.choice([1, 3, len(known)]) :]
                    origins[argument], arguments[argument] = rng.choice(recent)
            yield Step(number, name, arguments, origins)

    def _shrink(self, finding: Finding, steps: list[Step]) -> Finding:
        """Delete and simplify steps as long as the finding recurs; return its shortest form."""

        def keep_if_it_fails(candidate: list[Step]) -> bool:
            nonlocal finding, steps
            run = self._run(lambda values: candidate)
            if found := run.findings.get(finding.what):
                finding, steps = found[0], run.steps[: found[1]]
            return found is not None

        awkward_ms, self._time_ms = self._time_ms, FIRST_TIME_MS
        if not keep_if_it_fails(steps):
            self._time_ms = awkward_ms
        for _ in range(3):  # simpler arguments may make more steps needless
            for size in (16, 8, 4, 3, 2, 1):
                for at in range(len(steps) - size, -1, -max(1, size // 2)):
                    if at < len(steps):
                        keep_if_it_fails(steps[:at] + steps[at + size :])
            for at in range(len(steps)):
                if at < len(steps):
                    self._simplify(steps, at, keep_if_it_fails)
        self._time_ms = awkward_ms
        return finding

    def _simplify(self, steps: list[Step], at: int, fails: Callable[[list[Step]], bool]) -> None:
        def first_failing(candidates: Iterable[Step]) -> Step:
            return next(
                (one for one in candidates if fails([*steps[:at], one, *steps[at + 1 :]])), step
            )

        step = steps[at]
        if not step.name:
            first_failing(Step(step.number, wait_ms=ms) for ms in _WAITS_MS if ms < step.wait_ms)
            return
        for part in self._samples[step.name]:
            step = first_failing(_with_simpler(step, part))


def _with_simpler(step: Step, samples: Sequence[Arguments]) -> Iterator[Step]:
    for simpler in samples[:_MOST_ITEMS]:
        if simpler.items() <= step.arguments.items():
            return
        origins = {name: one for name, one in step.origins.items() if name not in simpler}
        yield attrs.evolve(step, arguments=step.arguments | simpler, origins=origins)


class CallSequence:
    """Runs one sequence of steps on a new machine, and collects its errors and findings."""

    def __init__(
        self, invariants: Invariants, timer_failures: list[tuple[str, str]], time_ms: int
    ) -> None:
        self.states: set[int] = set()
        self.values = Values()
        self.steps: list[Step] = []
        self.errors: list[str] = []
        """The error of each call; empty if the call succeeded."""
        self.findings: dict[str, tuple[Finding, int]] = {}
        """The failures found, by the description of what failed. Each comes with the number of
        steps that led to it.
        """
        self._invariants, self._timer_failures = invariants, timer_failures
        self._history = [f"it is {shown_time(time_ms)}"] * (time_ms != FIRST_TIME_MS)
        self._time_ms, self._elapsed_ms = time_ms, 1

    def perform(self, reference: EffectLog, steps: Iterable[Step]) -> None:
        """Run calls and waits on the machine in `reference`; inspect it at first and after each.

        Each inspection checks the invariants, and collects the stored values for reuse.
        """
        reference.evaluate(self._entry(b""))
        self._look(reference.machine(), -1, None)
        for step in steps:
            self.steps.append(step)
            result = None
            if not step.name:
                self._history.append(f"wait {step.wait_ms} ms")
                self._elapsed_ms += step.wait_ms
                reference.evaluate(self._entry(b""))
            else:
                call = reference.machine().machine_class().operations[step.name]
                result = self._call(reference, call, self.values.arguments_of(step))
            self._look(reference.machine(), step.number, result)

    def note(self, what: str, expected: str, observed: str) -> None:
        """Record a failure of `what` with the steps so far, unless `what` has failed before."""
        if what not in self.findings:
            finding = Finding(what, expected, shown(observed), tuple(self._history))
            self.findings[what] = finding, len(self.steps)

    def _entry(self, data: bytes) -> Entry:
        return Entry(0, 1, self._time_ms + self._elapsed_ms - 1, self._elapsed_ms, data)

    def _call(self, reference: EffectLog, call: Operation[Any, Any, Any], kwargs: Arguments) -> Any:
        words = ", ".join(f"{name}={value!r}" for name, value in kwargs.items())
        self._history.append(shown(f"{call.name}({words})"))
        if call.is_read_only:
            result, error = self._query(reference, call, kwargs)
        else:
            result, error = self._command(reference, call, kwargs)
        if error is not None:
            self._history[-1] += f" raises {type(error).__name__}"
        elif result is not None:
            self._history[-1] += f" returns {shown(repr(result))}"
        self.errors.append("" if error is None else shown(f"{type(error).__name__}: {error}"))
        return result

    def _command(
        self, reference: EffectLog, call: Operation[Any, Any, Any], kwargs: Arguments
    ) -> tuple[Any, Exception | None]:
        try:
            data = call.to_bytes((), kwargs)
        except TypeError as exc:
            self.note(f"the strategies for {call.name}()", "arguments that fit", str(exc))
            return None, exc
        answer = reference.evaluate(self._entry(data))
        if answer is None:
            return None, TypeError("the node refuses the arguments")
        try:
            return result_of(call, answer), None
        except Rejected as exc:
            return None, exc
        except CommandFailed as exc:
            self._note_call(f"{call.name}()", "a result, or Rejected", str(exc))
            return None, exc

    def _query(
        self, reference: EffectLog, call: Operation[Any, Any, Any], kwargs: Arguments
    ) -> tuple[Any, Exception | None]:
        try:
            return reference.machine().run_query(call, (), kwargs), None
        # A query may raise any exception to its caller, such as an intended KeyError.
        except Exception as exc:
            if isinstance(exc, TypeError) and str(exc).startswith("a query changed the state"):
                self._note_call(f"{call.name}()", "no change of the state", str(exc))
            return None, exc

    def _note_call(self, what: str, expected: str, observed: str) -> None:
        if not self._invariants:
            self.note(what, expected, observed)

    def _look(self, application: Any, number: int, result: Any) -> None:
        for name, error in self._timer_failures:
            self._note_call(f"scheduled {name}()", "a result, or Rejected", error)
        self._timer_failures.clear()
        for name, invariant in self._invariants.items():
            try:
                holds = invariant(application.machine)
            except Exception as exc:
                self.note(f"{name}()", "no exception", describe_error(exc))
            else:
                if holds is not None and not holds:
                    self.note(f"{name}()", "a true value, or None", repr(holds))
        stored = [*_stored_in(application.machine)]
        with suppress(ValueError):  # an integer may be too long to print
            self.states.add(hash(repr(stored)))
        self.values.add(number, [*stored, result])


class Values:
    """The values that the calls of one sequence have returned and stored, oldest first."""

    def __init__(self) -> None:
        self._by_origin: dict[Origin, Any] = {}
        self._texts: set[str] = set()

    def add(self, number: int, found: Iterable[Any]) -> None:
        """Keep the new identifiers among the values that step `number` has returned or stored."""
        counts = Counter[type]()
        for value in itertools.chain.from_iterable(map(_identifiers_in, found)):
            if (text := repr(value)) not in self._texts and len(text) <= _MOST_CHARS:
                self._texts.add(text)
                self._by_origin[number, type(value), counts[type(value)]] = value
                counts[type(value)] += 1

    def matching(self, argument: str, classes: set[Any]) -> list[tuple[Origin, Any]]:
        """Return the known values that an argument of these classes can take, with origins."""
        is_id = argument == "id" or argument.endswith("_id")
        return [
            (origin, value)
            for origin, value in self._by_origin.items()
            if type(value) in classes
            and (type(value) is not int or is_id or abs(value) <= _LARGEST_COUNT)
        ]

    def arguments_of(self, step: Step) -> Arguments:
        """Return a step's arguments, with each reused value replaced by its value in this run.

        The step may come from an earlier run, in which a random id was different.
        """
        return step.arguments | {
            name: self._by_origin[origin]
            for name, origin in step.origins.items()
            if origin in self._by_origin and repr(step.arguments[name]) not in self._texts
        }


def _stored_in(machine: Any) -> Iterator[Any]:
    for name, field in machine.fields.items():
        held = getattr(machine, name)
        if field.container is None:
            yield held
        else:
            yield from itertools.islice(held.items() if field.has_keys else held, _MOST_ITEMS)


def _identifiers_in(value: Any) -> Iterator[Any]:
    """Yield the strings, bytes, integers, UUIDs and records in a value, for reuse as arguments."""
    cls = type(value)
    if cls in (str, bytes, UUID) or (cls is int and value.bit_length() <= 256):
        yield value
    elif is_record(cls):
        yield value
        yield from _identifiers_in([getattr(value, name) for name in compared(cls)])
    # The object may be changed later, so only its parts are reused.
    elif has_fields(cls) or is_model(cls):
        yield from _identifiers_in(
            [*(values_of(value) if has_fields(cls) else vars(value)).values()]
        )
    elif cls in (list, dict, set, frozenset) or isinstance(value, tuple):
        items = sorted(value, key=repr) if cls in (set, frozenset) else value
        for item in itertools.islice(value.items() if cls is dict else items, _MOST_ITEMS):
            yield from _identifiers_in(item)


def _sample(strategy: SearchStrategy[Arguments], count: int, seed: int) -> list[Arguments]:
    """Return arguments that a strategy draws, the simplest first; none if validators refuse all."""
    try:
        drawn = draw(strategy, count, seed)
    except Unsatisfiable:
        return []
    return drawn[:1] + sorted(drawn[1:], key=lambda one: (len(repr(one)), repr(one)))


@contextmanager
def _timer_failures() -> Iterator[list[tuple[str, str]]]:
    """Yield a list that collects the name and the error of each scheduled command that fails.

    The machine only logs these failures, so they are taken from its logger.
    """
    failures: list[tuple[str, str]] = []

    def collect(record: logging.LogRecord) -> bool:
        match record.args:
            case (str(name), int(), CommandFailed() as error, *_):
                failures.append((name, str(error)))
        return False  # Drop the log record, which shrinking would repeat hundreds of times.

    logger.addFilter(collect)
    try:
        yield failures
    finally:
        logger.removeFilter(collect)
