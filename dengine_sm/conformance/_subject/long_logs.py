"""Shortens the long logs of a machine whose commands get slower as its state grows.

If each command looks at all items, the time for a log grows with the square of its length. A check
replays its log on several machines and in other processes, so it needs the length beforehand. A
scratch machine therefore applies the beginning of the log first, until `Pace` can tell whether the
commands get slower. To *cut* a log is to make it shorter than the check wanted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager

from dengine_sm.conformance._commands.times import FIRST_TIME_MS
from dengine_sm.conformance._harness.budgets import FEWEST_ITEMS, ITEMS_IN_A_STEP, Pace, may_cut
from dengine_sm.conformance._subject.effect_log import EffectLog
from dengine_sm.conformance._subject.large_states import Growth, growth_of
from dengine_sm.conformance._subject.size_limits import size_limits
from dengine_sm.conformance._subject.trial import Case, Trial
from dengine_sm.entries import EntryBlock

BUDGET_S = 0.4
"""The usual time that a growing state may add to one run of a log; see `Pace`. A check runs its log
a few times.
"""
SMALL_BUDGET_S = 0.15
"""The budget for a check that goes on with thousands of commands on the large state."""
_STEADY = 1.5
"""If a machine has slowed by less than this factor, the measurement need not go on."""
_MEASURED_ITEMS = 2 * FEWEST_ITEMS
"""A measurement has at least this many commands, unless the budget does not allow them."""


def affordable(trial: Trial, count: int, budget_s: float = BUDGET_S) -> int:
    """Return how many of `count` commands a long log, such as a `large_sample`, may have.

    The number is less than `count` if the commands get so much slower with a growing state that the
    slowdown would exceed `budget_s`; see `Pace`. The answer is cached for the whole check, so that
    the attempts to shrink a history all use the same length.
    """
    return trial.once(_affordable_growth, count, budget_s)


def _affordable_growth(trial: Trial, count: int, budget_s: float) -> int:
    return affordable_length(trial, growth_of(trial), count, budget_s)


def affordable_length(
    trial: Trial, growth: Growth | None, wanted: int, budget_s: float = BUDGET_S
) -> int:
    """Return how many of `wanted` commands a log may have, and note a cut for the summary.

    The commands are those of `growth`, or else random commands. If the whole log would pass a size
    limit in the author's code, it is not cut before that limit, since mistakes are likely there.
    """
    # If only an engine is under test, the library's own code runs the commands. That code does not
    # get slower as the state grows.
    if wanted <= FEWEST_ITEMS or trial.is_only_an_engine:
        return wanted

    length = _measured_length(trial, growth, wanted, budget_s)
    if length == wanted:
        return wanted

    limits = [limit.items for limit in size_limits(trial.probes.code) if limit.items < wanted]
    while length <= max(limits, default=0):
        length = min(2 * length, wanted)

    if length < wanted:
        trial.note_reach("cut_log", length)
    return length


def _measured_length(trial: Trial, growth: Growth | None, wanted: int, budget_s: float) -> int:
    """Apply the beginning of a log, and return the length that fits the budget."""
    # After an exception the log is not cut, so that the check gets the exception and reports it.
    with Case(trial) as case, _scratch_machine(case) as apply:
        apply([command for chunk in trial.with_settings([]) for command, _ in chunk])
        apply(growth.earlier if growth else [])
        command_for = _commands_of(trial, growth, wanted)
        pace = Pace(trial.profile, budget_s)

        for length in range(ITEMS_IN_A_STEP, wanted, ITEMS_IN_A_STEP):
            apply([*map(command_for, range(length - ITEMS_IN_A_STEP, length))])
            pace.note_step()
            if not may_cut(length):
                continue

            longest_length = pace.affordable(length, wanted)
            is_clear = pace.has_slowed() or not pace.has_slowed(_STEADY)
            if longest_length == length or (is_clear and length >= _MEASURED_ITEMS):
                return longest_length
    return wanted


def _commands_of(trial: Trial, growth: Growth | None, count: int) -> Callable[[int], bytes]:
    """Return a function that maps each position in a log of `count` commands to its command."""
    if growth:
        return lambda place: growth.command(place, "")
    return [command for chunk in trial.sample(count) for command, _ in chunk].__getitem__


@contextmanager
def _scratch_machine(case: Case) -> Iterator[Callable[[Sequence[bytes]], None]]:
    """Yield a function that runs commands on a new machine. No time passes, so nothing expires."""
    driver = case.open(is_noted=False)
    effects = EffectLog(driver, case.trial.directory())

    def apply(commands: Sequence[bytes]) -> None:
        times = [(FIRST_TIME_MS, 1)] * len(commands)
        block = EntryBlock(driver.last_applied().index + 1, 1, times, [*commands])
        if case.trial.logs_effects:
            for entry in block:
                effects.evaluate(entry)
        elif commands:
            driver.apply(block)
        driver.applied = 0  # nothing checks these entries, so the summary must not count them

    with closing(effects):
        yield apply
