"""The sizes of a series' attempts, when the time is that of its own commands or that of a wait."""

import itertools
import random
from statistics import mean

import pytest

from dengine_sm._connect.calls.pace import Measured, Pace
from dengine_sm.log.contract import MAX_BATCH_COMMANDS

TIMEOUT_S = 30
ROUND_TRIP_S = 0.001
QUICK_S = 1e-5


class Import:
    """A series on a node whose speed the test chooses."""

    def __init__(self):
        self._pace = Pace(TIMEOUT_S)
        self.size = 1

    def attempt(self, command_s, wait_s=0, answer_bytes=0):
        """Make one attempt, and return its size."""
        size = self.size
        took_s = ROUND_TRIP_S + wait_s + size * command_s
        self.size = self._pace.next_size(Measured(size, took_s, size * answer_bytes))
        return size

    def attempts(self, count, command_s, waits_s=(0,)):
        waits_s = itertools.islice(itertools.cycle(waits_s), count)
        return [self.attempt(command_s, wait_s) for wait_s in waits_s]


def random_waits_s():
    generator = random.Random(1)
    return [generator.expovariate(3) for _ in range(500)]


@pytest.mark.parametrize(
    "waits_s",
    [[0.06], [0.6], [5], [0.2, 0.4], [0.2, 0], random_waits_s()],
    ids=["brief", "long", "very long", "alternating", "every other time", "random"],
)
@pytest.mark.parametrize("quiet_attempts", [0, 5])
def test_quick_commands_stay_together_while_they_wait_for_others(waits_s, quiet_attempts):
    series = Import()
    series.attempts(quiet_attempts, QUICK_S)

    sizes = series.attempts(500, QUICK_S, waits_s)

    assert mean(sizes[100:]) > 50


def test_a_series_grows_although_the_waits_began_after_its_first_command():
    series = Import()
    series.attempt(QUICK_S, wait_s=0.02)

    assert MAX_BATCH_COMMANDS in series.attempts(30, QUICK_S, [0.6])


def test_one_long_pause_is_soon_forgotten():
    series = Import()
    series.attempts(5, QUICK_S)

    series.attempt(QUICK_S, wait_s=10)

    assert series.attempts(4, QUICK_S)[-1] == MAX_BATCH_COMMANDS


@pytest.mark.parametrize("waits_s", [[0], [0.2], [0.2, 0.6, 0.4], [3, 0, 0]])
def test_waits_do_not_lengthen_the_turns_of_a_series(waits_s):
    command_s = 0.005
    series = Import()
    series.attempts(5, command_s)

    sizes = series.attempts(200, command_s, waits_s)

    assert max(sizes) * command_s <= 0.1


@pytest.mark.parametrize(("command_s", "most"), [(0.005, 10), (0.2, 2), (10, 1)])
def test_a_series_whose_commands_become_slow_lets_others_through(command_s, most):
    series = Import()
    series.attempts(5, QUICK_S)

    series.attempt(command_s / 50)  # the slow commands begin near the end of this attempt
    sizes = series.attempts(100, command_s)

    # The first smaller attempt may happen to take as long as the one before it, as a wait would.
    assert max(sizes[:2]) * command_s < TIMEOUT_S / 2
    assert max(sizes[2:]) <= most


def test_several_series_do_not_lengthen_each_other_without_end():
    command_s = 0.002
    imports = [Import() for _ in range(8)]
    for series in imports:
        series.attempts(3, command_s)

    for series in imports * 100:
        others_s = sum(other.size for other in imports if other is not series) * command_s
        series.attempt(command_s, others_s)

        assert others_s < 1


def test_the_answers_of_an_attempt_fit_into_what_a_node_keeps_for_retries():
    series = Import()

    sizes = [series.attempt(QUICK_S, answer_bytes=100 << 10) for _ in range(4)]

    assert sizes == [1, 16, 40, 40]
