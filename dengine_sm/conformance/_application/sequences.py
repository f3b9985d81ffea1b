"""Random sequences of calls on a `Machine`, and the shortest one that shows each failure.

A sequence is chosen while it runs, so that a call can take an id that an earlier one returned or
stored. Hypothesis only draws the other arguments. Two techniques get a sequence through a workflow:

- Many sequences begin with an *opening*: the steps that led an earlier one to a rare change.
- A command is *rehearsed* with several arguments, until it changes the state. A rehearsal runs on
  an overlay that is then discarded, and costs a fraction of a step.

After the random sequences, `small_worlds.py` searches a few rows in depth, from some openings.

A *step* is a call or a wait, and a *run* is one execution of a sequence. A *sample* is a set of
arguments that Hypothesis has drawn. A *guard* is a condition in a method that refuses some calls.
"""

from __future__ import annotations

import itertools
import logging
import math
import shutil
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, suppress
from enum import Enum
from functools import partial
from typing import Any, TypeAlias

import attrs
from hypothesis.errors import Unsatisfiable
from hypothesis.strategies import SearchStrategy

from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm.application import CommandFailed, Machine, Operation, Rejected, result_of
from dengine_sm.application._node_side.state_machine import logger
from dengine_sm.application._runtime.queries import UNSAFE_TO_RAISE
from dengine_sm.conformance._application.arguments import (
    Arguments,
    Choose,
    Replacer,
    Strategies,
    longest_text,
    parts_of,
    shown_call,
    unchanged,
)
from dengine_sm.conformance._application.minimums import raised
from dengine_sm.conformance._application.reuse import Values
from dengine_sm.conformance._application.small_worlds import (
    WAITS_MS,
    Move,
    Rules,
    SmallWorld,
)
from dengine_sm.conformance._commands.times import (
    AWKWARD_TIMES_MS,
    FIRST_TIME_MS,
    shown_duration,
    shown_time,
)
from dengine_sm.conformance._harness.findings import Finding, describe_error, shown
from dengine_sm.conformance._harness.shrinking import shortened
from dengine_sm.conformance._stages import run_stages
from dengine_sm.conformance._subject.effect_log import EffectLog
from dengine_sm.conformance._subject.tally import Tally
from dengine_sm.conformance._subject.trial import MOST_FINDINGS, Case, Trial, draw
from dengine_sm.contract import Entry

Invariants: TypeAlias = Mapping[str, Callable[[Any], object]]

_ATTEMPTS_IN_A_WORLD = 150
_COST_OF_A_STEP = 3
"""A real step takes as long as this many attempts in a small world."""
_STEPS_OF_A_START = 3
_NEEDLESS_WAITS = 10
"""Until the machine has read the time or set a timer, only one in this many drawn waits runs."""
_MOST_SIMPLER = 50
"""Shrinking tries at most this many simpler values for an argument."""
_MOST_RAISES = 5
"""How often `_at_minimums` tries to pass the same guard with the constants in the guard's code.

One try is not enough, because passing the guard may also need another state.
"""


@attrs.frozen
class Step:
    """One step of a sequence: a call of the method `name`, or a wait if the name is empty."""

    number: int
    name: str = ""
    arguments: Arguments = attrs.field(factory=dict)
    values: Values = attrs.field(factory=Values)
    """The values that were stored and returned in the run for which `arguments` were chosen.

    Another run has other random ids, and uses these values to translate the arguments.
    """
    wait_ms: int = 0
    """The length of a wait. A call ignores it."""
    is_outage: bool = False
    """Whether the node is down during the wait, so that timers run only at its end."""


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
        self._trial = trial
        self._invariants = invariants or {}
        self._rng = trial.rng
        self._calls = machine.operations

        count = trial.effort(30, 200, 1000)
        self._samples = {
            name: [
                _sample(part, count, self._rng.getrandbits(32)) for part in parts_of(call, given)
            ]
            for name, call in self._calls.items()
        }
        self._replacers = {name: Replacer(call, given) for name, call in self._calls.items()}
        self._singles = {
            name: [self._replacers[name].with_one_item(part) for part in parts]
            for name, parts in self._samples.items()
        }
        """The samples that have containers, with each container cut to one item. A method accepts
        such arguments most easily.
        """

        self._outcomes: dict[str, Counter[str]] = defaultdict(Counter)
        """How often each method has raised each error. The empty text counts successful calls."""
        self._accepted: dict[str, list[Arguments]] = defaultdict(list)
        """For each method, the drawn arguments with which it has succeeded. They are used again,
        because such calls build the state that other calls need.
        """

        self._openings: dict[object, deque[list[Step]]] = defaultdict(lambda: deque(maxlen=8))
        """For each kind of change, the latest openings that end in it."""
        self._numbers = itertools.count()
        self._changes: Counter[object] = Counter()
        """How often each kind of change (see `_kinds`) was made, or chosen for an opening."""
        self._words = {
            repr(constant)
            for constant in trial.probes.code.constants()
            if isinstance(constant, str)
        }
        """The texts in the code. A stored value that is one of them is a status, such as "paid"."""
        self._refusals: Counter[str] = Counter()
        """How many rehearsals of each command have changed nothing."""
        self._raised: Counter[tuple[str, tuple[int, ...]]] = Counter()
        """How often `_at_minimums` has tried to get past each refusal. A refusal is identified by
        the method's name, and the probes that the refused call has run.
        """

        self._time_ms = FIRST_TIME_MS
        """The wall-clock time at which the present sequence begins."""
        self._times_ms = itertools.cycle([FIRST_TIME_MS] * 6 + AWKWARD_TIMES_MS * 3)
        self._reads_time = False
        self._has_timers = False

        self._states = 0
        """The number of states that the small worlds have reached so far."""
        self.tally = Tally()

    def run(self) -> None:
        """Run random sequences, then small worlds; report each failure with a short sequence."""
        clause = "INVARIANTS" if self._invariants else "COMMANDS"
        run_stages(
            self._trial, clause, random_sequences=self._run_sequences, small_worlds=self._run_worlds
        )
        self._trial.note_reach("states", len(self.tally.states) + self._states)

    def _run_sequences(self) -> None:
        for age in range(self._trial.effort(30, 200, 3000)):
            self._time_ms = next(self._times_ms)
            # Shrinking runs without probes, so a finding shows what the unchanged code does.
            with self._trial.probes.inserted():
                run = self._run(partial(self._random_steps, age))

            self.tally.states |= run.states
            calls = (step for step in run.steps if step.name)
            for step, error in zip(calls, run.errors, strict=False):
                self._outcomes[step.name][error] += 1
                if not (self._calls[step.name].is_read_only or error.startswith("CommandFailed")):
                    self.tally.count(step.name.encode(), error or None)

            self._note_depth(run.effective)
            self._note_texts(run.effective)
            self._report(run)

    def _report(self, run: CallSequence) -> None:
        findings = self._trial.findings
        for what, (finding, length) in run.findings.items():
            if what not in findings and len(findings) < MOST_FINDINGS:
                findings[what] = self._shrink(finding, run.steps[:length])

    def _note_depth(self, steps: Iterable[Step | Move]) -> None:
        """Record how many commands `steps` has, and how many at most share their first argument.

        The summary of a passed check shows the largest of these numbers.
        """
        calls = [[*step.arguments.values()] for step in steps if step.name]
        first_arguments = Counter(repr(arguments[0]) for arguments in calls if arguments)

        self._trial.note_reach("calls", len(calls))
        self._trial.note_reach("calls_with_one_argument", max(first_arguments.values(), default=0))

    def _note_texts(self, steps: Iterable[Step | Move]) -> None:
        values = [value for step in steps for value in step.arguments.values()]
        self._trial.note_reach("text_length", longest_text(values))

    def _note_successes(self, moves: Iterable[Move]) -> None:
        """Count the first success of each command that has succeeded only in a small world."""
        for move in moves:
            if move.name and not self._outcomes[move.name][""]:
                self._outcomes[move.name][""] += 1
                self.tally.count(move.name.encode(), None)

    def _run_worlds(self) -> None:
        """Search small worlds until their budget of attempts is spent, or a failure is found."""
        trial = self._trial
        commands = {
            name: parts
            for name, parts in self._samples.items()
            if all(parts) and not self._calls[name].is_read_only
        }
        is_sound = partial(_is_sound, self._invariants) if self._invariants else None
        constants = trial.probes.code.constants()
        rules = Rules(
            commands, self._replacers, trial.probes, constants, is_sound, self._reads_time
        )

        # A crash tends to need fewer calls than a broken invariant, so its search gets less time.
        attempts = trial.effort(7000, 40_000, 600_000) * (1 if self._invariants else 0.25)
        # The random sequences of such a machine have run all their waits, which has taken time.
        if self._reads_time or self._has_timers:
            attempts *= 0.5

        while commands and attempts > 0 and not trial.findings:
            self._time_ms = next(self._times_ms)
            cost, suspicious = self._search_world(rules)
            attempts -= cost
            if suspicious:
                attempts -= _COST_OF_A_STEP * len(suspicious)
                self._report(self._run(partial(self._again, suspicious)))

    def _search_world(self, rules: Rules) -> tuple[float, list[Step]]:
        """Search one small world; return its cost in attempts, and any steps that fail in it."""
        rng = self._rng
        opening: list[Step] = []
        if self._openings and rng.random() < 0.5:
            opening = min(rng.choices(rng.choice([*self._openings.values()]), k=3), key=len)

        cost = float(_COST_OF_A_STEP * (_STEPS_OF_A_START + len(opening)))
        suspicious: list[Step] = []

        def open_and_search(run: CallSequence) -> Iterator[Step]:
            nonlocal cost
            yield from self._again(opening, run)

            world = SmallWorld(rules, rng, run.application, run.values, run.history)
            failing = world.suspicious_state(_ATTEMPTS_IN_A_WORLD)
            cost += world.cost
            self._states += len(world.states) - 1
            self._note_successes(state.move for state in world.states)
            self._note_texts(state.move for state in world.states)
            deepest = max(world.states, key=lambda state: state.calls)
            self._note_depth([*run.effective, *(state.move for state in deepest.path)])

            if failing:
                numbers = [next(self._numbers) for _ in failing.path]
                values = world.values_along(failing, numbers)
                moves = zip(numbers, (state.move for state in failing.path), strict=True)
                suspicious.extend(run.steps)
                suspicious.extend(
                    Step(number, move.name, move.arguments, values, move.wait_ms, is_outage=True)
                    for number, move in moves
                )

        with self._trial.probes.inserted():
            self._run(open_and_search)

        return cost, suspicious

    def never_succeeded(self) -> list[dict[str, Any]]:
        """Describe each method that has never succeeded, by name, call count and usual error."""
        methods = []
        for name in self._calls:
            outcomes = self._outcomes[name]
            if not outcomes[""]:
                error = outcomes.most_common(1)[0][0] if outcomes else "no arguments were drawn"
                methods.append({"name": name, "calls": outcomes.total(), "error": error})
        return methods

    def _run(self, steps: Callable[[CallSequence], Iterable[Step]]) -> CallSequence:
        state_dir = self._trial.directory()
        node_dir = self._trial.directory()
        run = CallSequence(self._invariants, self._time_ms, self._trial.effort(8, 40, 100))
        warn_once.cache_clear()  # so that each run logs its warnings again
        with ExitStack() as stack, Case(self._trial) as case:
            logger.addFilter(run.note_logged)
            stack.callback(logger.removeFilter, run.note_logged)
            with closing(EffectLog(case.open(state_dir), node_dir)) as reference:
                case.history = run.history  # for the report of a hang
                run.perform(reference, steps(run))

        for finding in case.findings:  # the machine itself has raised
            run.note("the sequence", finding.expected, finding.observed)

        for directory in (state_dir, node_dir):
            shutil.rmtree(directory)

        return run

    def _again(self, steps: list[Step], run: CallSequence) -> Iterator[Step]:
        """Yield the steps of an earlier run, with the ids of this run."""
        for step in steps:
            choose = partial(run.values.counterpart, step.values)
            arguments = step.arguments and self._replacers[step.name].replaced(
                step.arguments, choose
            )
            yield attrs.evolve(step, arguments=arguments, values=run.values)

    def _random_steps(self, age: int, run: CallSequence) -> Iterator[Step]:
        """Choose and yield the steps of a new sequence while `run` executes them.

        `age` is the number of earlier sequences, against which a change is judged to be rare.
        """
        rng = self._rng
        changes = self._changes
        length = self._trial.effort(30, 50, 80)
        names = ["", *(name for name, parts in self._samples.items() if all(parts))]
        # Uneven weights make some sequences only fill the state, and others also drain it.
        weights = [0.05 + rng.random() ** 3 for _ in names]

        rare = [change for change in changes if changes[change] < age / 2]
        if rare and rng.random() < 0.6:
            (kind,) = rng.choices(rare, [changes[change] ** -2 for change in rare])
            changes[kind] += 1
            yield from self._again(min(rng.choices(self._openings[kind], k=2), key=len), run)

        # A rare change may have enabled the next command of a workflow. So the commands that mostly
        # refuse get their turn at once, and with more tries, before a random call undoes it.
        urgent = self._hard_commands() if run.steps else []
        if any(urgent):  # rehearsing these commands takes time, so there are fewer random steps
            length = max(length - len(run.steps), length // 3)

        while urgent or (length := length - 1) >= 0:
            if urgent:
                name = urgent.pop()
                tries = 10
            else:
                name = rng.choices(names, weights)[0]
                tries = 2

            arguments = self._arguments(name, run, tries) if name else {}
            if arguments is None:
                continue

            if self._takes_items(name, arguments):
                yield from self._further_rows(name, run)
                arguments = self._with_more_items(name, arguments, run)

            self._trial.probes.take()
            number = next(self._numbers)
            wait_ms = rng.choice(WAITS_MS)
            if not name and not self._uses_time(run) and number % _NEEDLESS_WAITS > 0:
                continue

            yield Step(number, name, arguments, run.values, wait_ms, number % 2 == 0)
            if kinds := dict.fromkeys(self._kinds(name, run.values), 1):
                changes.update(kinds)
                for kind in kinds:
                    self._openings[kind].append([*run.effective])
                is_rare = rng.random() * min(changes[change] for change in kinds) < 2
                urgent = self._hard_commands() if is_rare else []

    def _uses_time(self, run: CallSequence) -> bool:
        """Tell whether a method or an invariant has read the time so far, or a timer was set."""
        self._reads_time |= run.has_read_time
        self._has_timers |= run.application.next_deadline() is not None
        return self._reads_time or self._has_timers

    def _hard_commands(self) -> list[str]:
        """Return the names of the commands that have refused most of their rehearsals.

        The order is random, but those that have seldom changed the state tend to come last, and the
        caller takes the last one first. Sometimes an empty name follows, which stands for a wait.
        """
        hard = [name for name, count in self._refusals.items() if count > 3 * self._changes[name]]
        hard.sort(key=lambda name: -self._rng.random() * self._changes[name])
        if self._rng.random() < 0.25:
            hard.append("")
        return hard

    def _kinds(self, name: str, values: Values) -> Iterator[object]:
        """Yield keys that classify what the latest step has changed; none if it changed nothing.

        Counting these keys shows which changes are rare. One key is the command's name, and one is
        that name with the statements that ran. There is another for each status in the changed
        rows or the result: a bool, an enum, or a text that occurs in the code.
        """
        if values.has_changed:
            yield from (name, (name, *self._trial.probes.take()))
            for field, text, value in values.latest:
                if isinstance(value, bool | Enum) or text in self._words:
                    yield name, field, text

    def _arguments(self, name: str, run: CallSequence, tries: int) -> Arguments | None:
        """Rehearse a call with various arguments, and return the first that are worth a real step.

        Arguments are worth a step if the call changes the state or crashes. For a query, and for a
        command that has never succeeded, it is enough that the call is not rejected.

        There are `tries` rehearsals, and as many again for each of up to four arguments. If all are
        in vain, the result is usually None, and the step is skipped. A few refused calls still run,
        so that the check's report can show their counts and errors.
        """
        rng = self._rng
        call = self._calls[name]
        scope = run.application.machine.__scope__

        tried = set()
        best: list[tuple[str, Any]] = []
        most_lines = 0

        parts = self._samples[name]
        if any(self._singles[name]) and rng.random() < 0.6:
            parts = [few or part for few, part in zip(self._singles[name], parts, strict=True)]

        for attempt in range(tries + tries * min(len(call.arguments), 4)):
            drawn = dict(item for part in parts for item in rng.choice(part).items())
            if self._accepted[name] and rng.random() < 0.3:
                drawn = rng.choice(self._accepted[name])
            arguments = self._replacers[name].replaced(drawn, run.values.chooser(rng, attempt > 1))
            # Vary only one argument of the call that has passed the most guards. This is not done
            # if the user's strategy draws all arguments at once, because these belong together.
            if best and attempt % 3 and len(self._samples[name]) > 1:
                arguments.update(rng.sample(best, len(best) - 1))

            self._trial.probes.take()
            if (text := repr(arguments)) in tried:
                continue

            run.history.append(shown_call(name, arguments))  # for the report, if the call hangs
            try:
                with suppress(Rejected):
                    # `run_in` also encodes a rejection, whose fields may have the wrong types.
                    call.run_in(scope, call.received((), arguments))
                    if call.is_read_only or scope.rows.changes or not self._outcomes[name][""]:
                        self._accepted[name].append(drawn)
                        return arguments
            except (Exception, *UNSAFE_TO_RAISE):  # the step itself reports the error
                return arguments
            finally:
                run.history.pop()
                self._reads_time |= scope.has_read_time

            if (line_count := len(self._trial.probes.take())) >= most_lines:
                best = [*arguments.items()]
                most_lines = line_count
            tried.add(text)
            if not call.is_read_only:
                self._refusals[name] += 1

        if not self._accepted[name] and (enough := self._at_minimums(name, dict(best), run)):
            self._accepted[name].append(enough)
            return enough
        return arguments if rng.random() < 0.1 or not self._outcomes[name] else None

    def _at_minimums(self, name: str, refused: Arguments, run: CallSequence) -> Arguments | None:
        """Try to get a refused call accepted, by raising its values to minimums in the code.

        The candidates are the constants near the statements that the refused call has run. Return
        the accepted arguments, or None. This draws nothing at random, so a sequence changes only if
        the call is accepted.
        """
        probes = self._trial.probes

        def rehearse(arguments: Arguments) -> tuple[int, ...] | None:
            """Return the probes that a refused call runs, or None if it is not refused."""
            probes.take()
            return (*probes.take(),) if self._refuses(name, arguments, run) else None

        path = rehearse(refused)
        while path and self._raised[name, path] < _MOST_RAISES:
            self._raised[name, path] += 1
            constants = [constant for probe in path for constant in probes.constants_near(probe)]

            for arguments in raised(refused, self._replacers[name], constants):
                further = rehearse(arguments)
                if further is None:
                    return arguments
                if len(further) > len(path):  # one guard is passed, and the next one refuses
                    refused = arguments
                    path = further
                    break
            else:
                break

        return None

    def _takes_items(self, name: str, arguments: Arguments) -> bool:
        is_command = bool(name) and not self._calls[name].is_read_only
        return is_command and self._replacers[name].has_items(arguments)

    def _further_rows(self, name: str, run: CallSequence) -> Iterator[Step]:
        """Sometimes yield steps that repeat the latest successful command other than `name`.

        The command `name`, which takes a container, then finds several similar rows to act on.
        """
        rng = self._rng
        others = [step for step in run.effective if step.name not in ("", name)]

        for step in others[-1:] * rng.choice((0, 0, 1, 2)):
            arguments = step.arguments
            if arguments and (rng.random() < 0.3 or self._refuses(step.name, arguments, run)):
                # The first argument tends to be the key of the new row.
                arguments = arguments | rng.choice(self._samples[step.name][0])
            yield Step(next(self._numbers), step.name, arguments, run.values)

    def _with_more_items(self, name: str, arguments: Arguments, run: CallSequence) -> Arguments:
        """Add items to the containers in a call, as far as its command accepts them.

        The first arguments that a command accepts seldom have several items, since all must fit.
        """
        rng = self._rng
        replacer = self._replacers[name]

        def add_item(choose: Choose, *, may_repeat: bool) -> None:
            nonlocal arguments
            longer = replacer.lengthened(arguments, choose, rng, may_repeat=may_repeat)
            if longer != arguments and not self._refuses(name, longer, run):
                arguments = longer

        for _ in range(rng.choice((0, 3, 8))):
            add_item(run.values.neighbour(rng), may_repeat=False)

        # A chooser may keep the key of an item, and change its amount.
        for choose in unchanged, run.values.chooser(rng, True):
            if rng.random() < 0.6:
                add_item(choose, may_repeat=True)

        return arguments

    def _refuses(self, name: str, arguments: Arguments, run: CallSequence) -> bool:
        """Rehearse a command, and tell whether it or its annotations refuse the arguments."""
        call = self._calls[name]
        try:
            received = call.received((), arguments)
        except Exception:
            return True

        run.history.append(shown_call(name, arguments))  # for the report, if the call hangs
        try:
            call.run_in(run.application.machine.__scope__, received)
        except (Exception, *UNSAFE_TO_RAISE) as exc:  # the step itself reports a crash
            return isinstance(exc, Rejected)
        finally:
            run.history.pop()
        return False

    def _shrink(self, finding: Finding, steps: list[Step]) -> Finding:
        """Delete and simplify steps as long as the finding recurs; return its shortest form."""

        def keep_if_it_fails(candidate: list[Step]) -> bool:
            nonlocal finding, steps
            run = self._run(partial(self._again, candidate))
            if recurrence := run.findings.get(finding.what):
                finding, step_count = recurrence
                steps = run.steps[:step_count]
            return recurrence is not None

        awkward_ms, self._time_ms = self._time_ms, FIRST_TIME_MS
        if not keep_if_it_fails(steps):
            self._time_ms = awkward_ms

        for turn in range(3):  # simpler arguments may make more steps needless
            before = len(steps)
            shortened(steps, keep_if_it_fails, budget=math.inf, is_thorough=True)
            if turn and len(steps) == before:
                break

            for position, step in enumerate(steps):
                for part in self._samples.get(step.name, [[]]):
                    simpler = _simpler(steps[position], part) if position < len(steps) else ()
                    for variant in simpler:
                        if keep_if_it_fails([*steps[:position], variant, *steps[position + 1 :]]):
                            break

        self._time_ms = awkward_ms
        return finding


def _simpler(step: Step, samples: list[Arguments]) -> Iterator[Step]:
    """Yield simpler variants of a step, for shrinking.

    A wait becomes shorter, or stops being an outage. A call gets those of `samples`, which are
    sorted with the simplest first, that come before its present arguments.
    """
    if not step.name:
        # Waits without an outage come first, so an outage stays only if the failure needs it.
        for is_outage, ms in itertools.product((False, True), WAITS_MS):
            if (is_outage, ms) < (step.is_outage, step.wait_ms):
                yield Step(step.number, wait_ms=ms, is_outage=is_outage)
    for simpler in samples[:_MOST_SIMPLER]:
        if simpler.items() <= step.arguments.items():
            return
        yield attrs.evolve(step, arguments=step.arguments | simpler)


def _holds(result: object) -> bool:
    return result is None or bool(result)


def _is_sound(invariants: Invariants, machine: Machine) -> bool:
    """Tell whether all invariants hold."""
    with suppress(Exception):
        return all(_holds(invariant(machine)) for invariant in invariants.values())
    return False


class CallSequence:
    """Runs one sequence of steps on a new machine, and collects its errors and findings."""

    def __init__(self, invariants: Invariants, time_ms: int, most_stops: int) -> None:
        self._most_stops = most_stops
        """A wait stops to run timers at most this many times. The rest of the wait is an outage."""

        self.states: set[int] = set()
        self.values = Values()
        self.application: Any = None
        self.has_read_time = False
        """Whether an invariant has read the machine's `now`."""

        self.steps: list[Step] = []
        self.effective: list[Step] = []
        """The waits and the successful commands, which suffice to reach the present state."""
        self.errors: list[str] = []
        """The error of each call; empty if the call succeeded."""
        self.findings: dict[str, tuple[Finding, int]] = {}
        """The failures found, by the description of what failed. Each comes with the number of
        steps that led to it.
        """

        self._invariants = invariants
        self._warnings: dict[str, None] = {}
        self.history = [f"it is {shown_time(time_ms)}"] if time_ms != FIRST_TIME_MS else []
        self._time_ms = time_ms
        self._elapsed_ms = 1

    def perform(self, reference: EffectLog, steps: Iterable[Step]) -> None:
        """Run the calls and waits of `steps` on the machine in `reference`.

        Before the first step and after each step, this checks the invariants, and collects the
        stored values for reuse as arguments.
        """
        reference.evaluate(self._entry(b""))
        self.application = reference.machine()
        self._look(-1, None)

        for step in steps:
            self.steps.append(step)
            result = None
            if not step.name:
                self._wait(reference, step)
            else:
                call = reference.machine().machine_class().operations[step.name]
                result = self._call(reference, call, step.arguments)

            if not (step.name and (call.is_read_only or self.errors[-1])):
                self.effective.append(step)

            self._look(step.number, result)

    def note(self, what: str, expected: str, observed: str) -> None:
        """Record a failure of `what` with the steps so far, unless `what` has failed before."""
        if what not in self.findings:
            history = (*self.history, *[*self._warnings][-3:])
            self.findings[what] = Finding(what, expected, shown(observed), history), len(self.steps)

    def note_logged(self, record: logging.LogRecord) -> bool:
        """Act as a filter of the machine's logger: record what matters, and drop every record.

        A warning is kept to be shown with a failure. A timer's crash is a failure itself, unless
        the sequence checks invariants.
        """
        match record.args:
            case (str(name), int(), CommandFailed() as error, *_) if not self._invariants:
                self.note(f"scheduled {name}()", "a result, or Rejected", str(error))
            # The history already shows a crashed command, whose record has only its name.
            case (_, _, *_) if record.levelno >= logging.WARNING:
                self._warnings[f"warning: {record.getMessage()}"] = None
        return False  # Drop the log record, which shrinking would repeat hundreds of times.

    def _wait(self, reference: EffectLog, step: Step) -> None:
        """Let the time of a wait pass, and run the machine's timers by sending empty commands.

        The timers run at their due times. In an outage, or after too many due times, the remaining
        timers run only at the end of the wait.
        """
        self.history.append(f"wait {shown_duration(step.wait_ms)}")
        end_ms = self._elapsed_ms + step.wait_ms
        stops = 0
        while (due_ms := self.application.next_deadline()) is not None and due_ms < end_ms:
            is_endless = stops and due_ms <= self._elapsed_ms  # timers keep scheduling each other
            if step.is_outage or stops == self._most_stops or is_endless:
                down = shown_duration(end_ms - self._elapsed_ms)
                self.history.append(f"  the node is down for the last {down}")
                break
            self._elapsed_ms = max(due_ms, self._elapsed_ms)
            stops += 1
            reference.evaluate(self._entry(b""))
            self._check_invariants()

        self._elapsed_ms = end_ms
        reference.evaluate(self._entry(b""))

    def _entry(self, data: bytes) -> Entry:
        return Entry(0, 1, self._time_ms + self._elapsed_ms - 1, self._elapsed_ms, data)

    def _call(self, reference: EffectLog, call: Operation[Any, Any, Any], kwargs: Arguments) -> Any:
        self.history.append(shown_call(call.name, kwargs))
        if call.is_read_only:
            result, error = self._query(reference, call, kwargs)
        else:
            result, error = self._command(reference, call, kwargs)
        if error is not None:
            self.history[-1] += f" raises {type(error).__name__}"
        elif result is not None:
            self.history[-1] += f" returns {shown(repr(result))}"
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

    def _look(self, number: int, result: Any) -> None:
        self._check_invariants()
        self.values.add(number, self.application.machine, result)
        self.states.add(hash(self.values.state))

    def _check_invariants(self) -> None:
        for name, invariant in self._invariants.items():
            machine = self.application.machine
            try:
                holds = invariant(machine)
            except Exception as exc:
                self.note(f"{name}()", "no exception", describe_error(exc))
            else:
                if not _holds(holds):
                    self.note(f"{name}()", "a true value, or None", repr(holds))
            self.has_read_time |= machine.__scope__.has_read_time


def _sample(strategy: SearchStrategy[Arguments], count: int, seed: int) -> list[Arguments]:
    """Return arguments that a strategy draws, the simplest first; none if validators refuse all."""
    try:
        drawn = draw(strategy, count, seed)
    except Unsatisfiable:
        return []
    return drawn[:1] + sorted(drawn[1:], key=lambda sample: (len(repr(sample)), repr(sample)))
