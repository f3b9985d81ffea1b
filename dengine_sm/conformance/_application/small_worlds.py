"""Tries many orders and repetitions of a few calls on a few rows, without logging them.

A random sequence spreads its calls over many rows, but many mistakes need five or six calls on one
row, or two names that resemble each other. In a *small world*, each argument has only a few values,
and no call is made twice in the same state. The states are overlays, so the search can go back to
any of them. A world only names suspicious steps; a real sequence then has to show the failure.

A *real sequence* is one of `sequences.py`, which commits each call. A *sample* is a set of
arguments that Hypothesis has drawn.

A *move* is a call or a wait. An *attempt* tries one move, and is the unit of a search's cost. A
*series* repeats one call many times, with varied arguments. A call is *refused* if it changes
nothing. An attempt is *in vain* if it leads to no new state.
"""

from __future__ import annotations

import math
import zlib
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from functools import partial
from random import Random
from typing import Any

import attrs

from dengine_sm.application import Application, Rejected
from dengine_sm.application._containers.containers import Changes
from dengine_sm.application._containers.layout import NEXT_DUE
from dengine_sm.application._model.scope import Scope
from dengine_sm.application._model.timers import next_deadline
from dengine_sm.application._runtime.executor import Evaluation
from dengine_sm.application._runtime.queries import UNSAFE_TO_RAISE
from dengine_sm.application._runtime.watchdog import Watchdog
from dengine_sm.conformance._application.arguments import Arguments, Replacer, shown_call
from dengine_sm.conformance._application.pools import Chosen, Constants, Pools, Yields
from dengine_sm.conformance._application.reuse import Values
from dengine_sm.conformance._commands.times import DAY_MS, shown_duration
from dengine_sm.conformance._subject.probes import Probes
from dengine_sm.storage._overlay import Overlay, Patched

WAITS_MS = (1, 10, 1000, 100_000, 3_600_000, 366 * DAY_MS)
_UNITS_MS = (1, 1000, 1000, 60_000, 3_600_000, DAY_MS)
_FEW_SAMPLES = 4
_MOST_REFUSALS = 40
"""A world ends after this many attempts in a row that lead to no new state."""
_LONGEST_SERIES = 130
_MOST_SERIES = 5
"""A series ends at this many refusals. After each earlier one, it varies its call in a new way."""
_MOVES_IN_AN_ATTEMPT = 30
"""An attempt's cost rises by 1 for every so many moves before it, since a large state is slower."""
_STATEMENTS_IN_AN_ATTEMPT = 300
_COST_OF_A_REPEAT = 0.3
"""The cost, in attempts, of a move that was already tried in the same state."""
_RARITY_EXPONENT = -0.5
"""A state's `rarity` is a count raised to this power. The count says how often a move with the same
`lines` has followed a move with the previous state's `lines`.
"""

_LEAST_WEIGHT = 0.02
"""The least weight of a command or a wait; each world adds a random amount to it."""
_WEIGHT_OF_WAITS = 0.4
"""The factor by which a wait is less likely than a command."""
_CHANCES_OF_A_RUN = 0, 0.4, 0.6
"""The possible chances that a move repeats the previous command; a world draws one of them."""
_CHANCE_OF_STEPPING_BACK = 0.7
"""The chance that every fourth attempt in vain is followed by a return to the previous state."""
_CHANCE_OF_JUMPING = 0.04
"""The chance that an attempt in vain is followed by an early jump to any state of the world."""
_CHANCE_OF_ALL_SAMPLES = 0.15
"""The chance that a call's arguments come from all samples, and not only from the world's few."""
_CHANCE_OF_ALL_SAMPLES_IF_STUCK = 0.5
_CHANCE_OF_EARLIER_VALUES = 0.7
_CHANCE_OF_CONSTANT_WAIT = 0.5
"""The chance that a wait takes its length from a constant of the machine's code."""


@attrs.frozen
class Move:
    """A call of the command `name` or, if the name is empty, a wait of `wait_ms`.

    A wait acts like an outage of the node: the timers that become due run only at its end.
    """

    name: str
    arguments: Arguments = attrs.Factory(dict)
    wait_ms: int = 0

    def __str__(self) -> str:
        if self.name:
            return shown_call(self.name, self.arguments)
        return f"wait {shown_duration(self.wait_ms)}"


@attrs.define(eq=False)
class State:
    """A state of a small world, with the moves that have led to it."""

    path: tuple[State, ...] = ()
    """The states since the world's first one, which is not included. The last is this state."""
    move: Move = Move("")
    text: str = ""
    """The description of `move` in the list of steps that a failure shows."""
    result: Any = None
    chosen: Chosen = attrs.Factory(list)
    changes: Changes = attrs.Factory(dict)
    waited_ms: int = 0
    lines: Hashable = None
    """The name of the command in `move`, followed by the numbers of the statements that it ran."""
    rarity: float = 1
    """How seldom a move has run these lines after the previous move's lines; larger is rarer."""
    tried: set[str] = attrs.Factory(set)
    values: Values | None = None

    @property
    def calls(self) -> int:
        """The number of calls that have led to this state."""
        return sum(bool(state.move.name) for state in self.path)


@attrs.frozen
class Rules:
    """The inputs and statistics that all small worlds of one conformance check share."""

    samples: Mapping[str, Sequence[Sequence[Arguments]]]
    """For each command, a list of samples for each of its arguments. If the user has given one
    strategy for the whole command, there is a single list.
    """
    replacers: Mapping[str, Replacer]
    probes: Probes
    constants: Constants
    is_sound: Callable[[Any], bool] | None
    """Tells whether a machine keeps its invariants. With None, the search looks for crashes."""
    reads_time: bool
    yields: Yields = attrs.Factory(Yields)
    pairs: Counter[Hashable] = attrs.Factory(Counter)
    """For each pair of `State.lines`, how often the second has directly followed the first."""


class _SuspicionError(Exception):
    """Ends the search of a world. Its argument is the `State` in which something has failed."""


class SmallWorld:
    """Searches the states that are near the present one of `application`, which stays unchanged.

    Args:
        rules: the machine's commands and invariants.
        rng: the source of all choices.
        application: has the world's first state.
        values: the values in that state.
        history: gets the moves while they run, for the report of a hang.
    """

    def __init__(
        self,
        rules: Rules,
        rng: Random,
        application: Application,
        values: Values,
        history: list[str],
    ) -> None:
        self._rules = rules
        self._rng = rng
        self._stored = application.state
        self._operations = application.machine_class().operations
        self._values = values
        self._history = history
        self._opening_lines = len(history)

        first = application.machine.__scope__
        self._times = first.time_ms, first.elapsed_ms
        self._pools = Pools(rng, rules.constants, rules.yields)
        self._salt = rng.getrandbits(32)
        self._few: dict[str, list[list[Arguments]]] = {}
        self._waits_ms = [self._new_wait_ms(), self._new_wait_ms()]

        # The weights are uneven, so that some worlds use only a few of the commands.
        power = rng.choice((0, 1, 3))
        self._weights = {
            name: _LEAST_WEIGHT + rng.random() ** power for name in ("", *rules.samples)
        }
        self._odds_of_a_run = rng.choice(_CHANCES_OF_A_RUN)
        self._accepted: Counter[str] = Counter()
        self._refused: Counter[str] = Counter()
        self._refused_lately: Counter[str] = Counter()

        self.states = [State()]
        self._by_rows: dict[Hashable, State] = {(0, frozenset()): self.states[0]}
        self.cost = 0.0
        """The attempts so far. A slow one counts as several."""

    def suspicious_state(self, attempts: int) -> State | None:
        """Search for a state that breaks an invariant, or whose move crashes; None if none does.

        A crash counts only if the rules have no invariants. `attempts` is the search's budget.
        """
        try:
            self._explore(attempts)
        except _SuspicionError as exc:
            state: State = exc.args[0]
            return state
        return None

    def values_along(self, state: State, numbers: Sequence[int]) -> Values:
        """Return the values that the moves up to `state` have stored and returned, for a replay.

        A real sequence replays the moves as steps, and `numbers` has the number of each step. The
        values of the last move are left out.
        """
        values = self._values.copy()
        for number, earlier in zip(numbers, state.path[:-1], strict=False):
            values.add(number, self._scope(earlier).machine, earlier.result)
        return values

    def _explore(self, attempts: float) -> None:
        rng = self._rng
        state = self.states[0]
        series_after = rng.choice((math.inf,) * 4 + (attempts * rng.random(),))
        in_vain = 0

        while self.cost < attempts and in_vain < _MOST_REFUSALS:
            count = len(self.states)
            after = self._attempt(state)
            in_vain = 0 if len(self.states) > count else in_vain + 1
            state = after or self._after_refusal(state, in_vain)

            if after and after.move.name and self.cost > series_after:
                state = self._repeated(after)
                series_after = math.inf
                # Only later calls show what a long series has broken, and they are slow on so
                # large a state. So they get extra attempts.
                attempts = max(attempts, self.cost + len(state.path))

    def _attempt(self, state: State) -> State | None:
        """Make a random move; return the state after it, or None if it is refused or a repeat."""
        name = self._next_name(state)
        is_stuck = self._refused_lately[name] > 1
        move = self._call(name, state, is_stuck) if name else self._wait(state)
        after = self._after(state, move)

        (self._accepted if after else self._refused)[name] += 1
        self._refused_lately[name] = 0 if after else self._refused_lately[name] + 1
        if name:
            self._pools.note_outcome(is_accepted=after is not None)
        if name and after:
            self._pools.keep(after.result, replaces=is_stuck)
        return after

    def _after_refusal(self, state: State, in_vain: int) -> State:
        """Choose the state from which to continue, after `in_vain` attempts without a new state."""
        # The latest move may have deleted or finished the row that the calls act on, so step back.
        if in_vain % 4 == 3 and state.path[1:] and self._rng.random() < _CHANCE_OF_STEPPING_BACK:
            return state.path[-2]
        if self._rng.random() > _CHANCE_OF_JUMPING and in_vain % 8:
            return state

        # Prefer a state with few attempts so far, and one that a rare move has led to.
        candidates = self._rng.choices(self.states, k=3)
        return max(candidates, key=lambda candidate: candidate.rarity / (1 + len(candidate.tried)))

    def _next_name(self, state: State) -> str:
        """Choose a command, or the empty name for a wait."""
        # Repeating a command fills a row, or drains it.
        is_fresh = len(state.tried) < 2 and state.move.arguments
        if is_fresh and self._rng.random() < self._odds_of_a_run:
            return state.move.name

        # A command that always succeeds, as by adding a row, must not crowd out the others.
        odds = {
            name: weight * min(1, (3 + self._refused[name]) / (1 + self._accepted[name])) ** 2
            for name, weight in self._weights.items()
        }
        has_time = self._rules.reads_time or self._due_in_ms(state) is not None
        odds[""] = _WEIGHT_OF_WAITS * self._weights[""] if has_time else 0.0
        return self._rng.choices([*odds], [*odds.values()])[0]

    def _call(self, name: str, state: State, is_stuck: bool) -> Move:
        rng = self._rng
        parts = self._rules.samples[name]
        if name not in self._few:
            # The order depends only on the values, so different commands get the same ones.
            self._few[name] = [sorted(part, key=self._rank)[:_FEW_SAMPLES] for part in parts]
        if rng.random() > (_CHANCE_OF_ALL_SAMPLES_IF_STUCK if is_stuck else _CHANCE_OF_ALL_SAMPLES):
            parts = self._few[name]

        drawn = dict(item for part in parts for item in rng.choice(part).items())
        calls = [
            earlier.chosen for earlier in state.path[-rng.choice((1, 3, 6, 12)) :] if earlier.chosen
        ]
        stored = partial(self._values_in, state)
        choose = self._pools.chooser(name, rng.choice(calls or [[]]), stored, is_stuck=is_stuck)
        return Move(name, self._rules.replacers[name].replaced(drawn, choose))

    def _rank(self, sample: Arguments) -> int:
        text = ascii([*sample.values()])
        return zlib.crc32(text.encode()) * (self._salt | 1) % (1 << 32)

    def _values_in(self, state: State) -> Values:
        """Return the values that are stored in `state`, for use as arguments.

        Reading them is slow, so the values of a slightly earlier state are often returned instead.
        """
        known = [earlier.values for earlier in state.path[-4:] if earlier.values]
        if known and self._rng.random() < _CHANCE_OF_EARLIER_VALUES:
            return known[-1]

        if state.values is None:
            state.values = self._values.copy()
            if state.path:
                state.values.add(-2, self._scope(state).machine, state.result)
        return state.values

    def _repeated(self, state: State) -> State:
        """Run a series: repeat the call that has led to `state`, and return the last state reached.

        The arguments vary from call to call. The number of calls is a little more than a random
        integer constant of the machine's code, or than 11, so that they pass a limit in that code.
        A refusal changes the way in which the arguments vary, and the fifth ends the series.
        """
        limits = (constant for constant in self._rules.constants if type(constant) is int)
        length = self._rng.choice(
            [11, *(limit for limit in limits if 3 <= limit <= _LONGEST_SERIES)]
        )
        chooser = self._pools.series()
        name = state.move.name
        refusals = 0

        for count in range(1, length + _MOST_SERIES):
            self._pools.chosen = [pair for pair in state.chosen if pair[0]]
            choose = chooser(count, state.result)
            arguments = self._rules.replacers[name].replaced(state.move.arguments, choose)
            if after := self._after(state, Move(name, arguments)):
                state = after
                self._pools.keep(state.result, replaces=False)
            else:
                refusals += 1
                if refusals >= _MOST_SERIES:
                    break
                chooser = self._pools.series()
        return state

    def _new_wait_ms(self) -> int:
        """Draw the length of a wait: one of `WAITS_MS`, or a constant of the machine's code.

        A constant is read in a random unit of time, and sometimes halved.
        """
        rng = self._rng
        numbers = [constant for constant in self._rules.constants if type(constant) is int]
        wait_ms = rng.choice(numbers or [0]) * rng.choice(_UNITS_MS) // rng.choice((1, 1, 2))
        return (
            wait_ms
            if 0 < wait_ms < WAITS_MS[-1] and rng.random() < _CHANCE_OF_CONSTANT_WAIT
            else rng.choice(WAITS_MS)
        )

    def _wait(self, state: State) -> Move:
        """Choose a wait. If a timer is set, it mostly lasts until the timer is due, or half of it.

        Half of the time lets a later command renew the timer before it runs.
        """
        waits_ms = self._waits_ms
        if due_ms := self._due_in_ms(state):
            waits_ms = [due_ms, due_ms, due_ms, due_ms // 2, due_ms // 2, waits_ms[0]]
        return Move("", wait_ms=min(max(self._rng.choice(waits_ms), 1), WAITS_MS[-1]))

    def _due_in_ms(self, state: State) -> int | None:
        time_ms, elapsed_ms = self._times_after(state.waited_ms)
        due_ms = next_deadline(self._rows(state).get(NEXT_DUE), time_ms, elapsed_ms)
        return None if due_ms is None else due_ms - elapsed_ms

    def _times_after(self, waited_ms: int) -> Iterator[int]:
        return (start_ms + waited_ms for start_ms in self._times)

    def _rows(self, state: State) -> Patched:
        return Patched(self._stored.rows, state.changes)

    def _scope(self, state: State) -> Scope:
        rows = Overlay(self._rows(state))
        scope = Scope(self._stored.bind(rows), rows)
        scope.set_times(*self._times_after(state.waited_ms))
        return scope

    def _after(self, state: State, move: Move) -> State | None:
        """Make a move in `state`, and return the state after it.

        The result is None if the move was tried in `state` before, or is a call that changes
        nothing.
        """
        if (text := str(move)) in state.tried:
            self.cost += _COST_OF_A_REPEAT
            return None
        state.tried.add(text)

        after = State(move=move, text=text, waited_ms=state.waited_ms + move.wait_ms)
        after.path = (*state.path, after)
        self._history[self._opening_lines :] = [earlier.text for earlier in after.path]
        self._rules.probes.take()
        changes = self._changes_of(state, after)

        counts = self._rules.probes.take()
        self.cost += 1 + len(state.path) / _MOVES_IN_AN_ATTEMPT
        self.cost += sum(counts.values()) / _STATEMENTS_IN_AN_ATTEMPT
        after.changes = state.changes | changes
        after.lines = move.name, *counts
        if move.name and after.changes == state.changes:
            return None

        key = after.waited_ms, frozenset(after.changes.items())
        if self._by_rows.setdefault(key, after) is after:
            self._add(after, previous=state)
        return self._by_rows[key]

    def _add(self, state: State, previous: State) -> None:
        rules = self._rules
        rules.pairs[previous.lines, state.lines] += 1
        state.rarity = rules.pairs[previous.lines, state.lines] ** _RARITY_EXPONENT
        self.states.append(state)

        if rules.is_sound and not rules.is_sound(self._scope(state).machine):
            raise _SuspicionError(state)

    def _changes_of(self, before: State, after: State) -> Changes:
        """Make the move `after.move` in the state `before`, and return the rows that it changes."""
        try:
            return (self._run_call if after.move.name else self._run_timers)(before, after)
        except Rejected:
            return {}
        except (Exception, *UNSAFE_TO_RAISE):
            # A crash is ignored here, because the separate search without invariants reports it.
            if self._rules.is_sound:
                return {}
            raise _SuspicionError(after) from None

    def _run_call(self, before: State, after: State) -> Changes:
        operation = self._operations[after.move.name]
        try:
            arguments = operation.received((), after.move.arguments)
        except Exception:  # the annotations refuse a varied value
            return {}

        scope = self._scope(before)
        scope.seed = (self._salt, len(self.states))
        after.result = operation.invoke(scope, arguments)
        after.chosen = [*self._pools.chosen]
        if after.result is not None:
            after.chosen.append(("", after.result))
        return scope.rows.changes

    def _run_timers(self, before: State, after: State) -> Changes:
        evaluation = Evaluation(self._stored.newest, self._stored.bind, Watchdog())
        evaluation.rows.reset(self._rows(before))
        evaluation.set_times(*self._times_after(after.waited_ms))
        evaluation.timers.run_due(self._salt, len(self.states))

        if evaluation.timers.failures and not self._rules.is_sound:
            raise _SuspicionError(after)
        return evaluation.rows.changes
