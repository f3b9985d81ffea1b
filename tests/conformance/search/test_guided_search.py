"""The search reaches code that needs an earlier answer, or a constant of the code itself.

Most of these mistakes only need answers to be fed into later commands. `FailsForAWord` and
`FailsForALength` also need the edits with the code's constants: without them, both pass the whole
`quick` kit. `FailsAtALimit` then passes it with some seeds.

In `test_rare_faults.py`, the mistakes `rare_change_in_place` and `rare_change_not_synced` need the
kept histories, which aim a snapshot or a power failure at a rare command. Without those, the checks
of their clauses pass in `quick`.

No broken machine of the matrix reaches the search, because all of them are key-value machines.
"""

from __future__ import annotations

import itertools
import re
from contextlib import closing
from types import SimpleNamespace

import pytest
from conformance.brief_runs import only_stages
from conformance.plugins import protocols
from support.effort import EFFORT
from support.variants import with_repeats

from dengine_sm.conformance._commands.messages import readings
from dengine_sm.conformance._commands.times import shown_time
from dengine_sm.conformance._harness.findings import failure_text
from dengine_sm.conformance._harness.shrinking import STEPS_OF_AN_ATTEMPT, shortened
from dengine_sm.conformance._search.first_pass import FirstPass
from dengine_sm.conformance._search.guided import GuidedSearch
from dengine_sm.conformance._search.lost_attributes import with_lost_attributes
from dengine_sm.conformance._search.runs import Done, Run, Step
from dengine_sm.conformance._subject.trial import Trial

SHRUNK = ["FailsAtTheThirdStep"]
REPEATS = [
    "ListsASetForAToken",
    "InBareTokens",
    "InJsonWithNumbers",
    "ReadsTheClockAtTheEnd",
    "FailsForALength",
]


@pytest.fixture
def trial_of(tmp_path, fork_server):
    def trial(name, profile="quick", seed=0):
        return closing(Trial(protocols.subject_of(name), profile, tmp_path, seed, fork_server))

    return trial


@pytest.mark.slow
@pytest.mark.parametrize("name", with_repeats(protocols.MISTAKES, REPEATS))
def test_a_hidden_mistake_is_found_under_its_clause(name, trial_of):
    clause, pattern = getattr(protocols, name).expected

    for seed in range(EFFORT):
        with trial_of(name, "standard", seed) as trial, trial.probes.inserted():
            trial.shrinking_steps *= name in SHRUNK
            finding = with_lost_attributes(trial, FirstPass(trial).follow_the_code())

        assert finding.clause == clause
        assert re.search(pattern, failure_text(clause, [finding], ""), re.S)


@pytest.mark.slow
def test_the_summary_says_that_an_example_works_with_an_answer(trial_of):
    with trial_of("Parcels") as trial:
        first = FirstPass(trial)

        assert first.run() is None

    assert first.warnings == {}
    listed = first.summary()["never_accepted"] + first.summary()["never_answered"]
    assert ["from an earlier answer" in one["reason"] for one in listed] == [True] * 3


@pytest.mark.slow
def test_an_apply_that_always_gives_the_same_answer_gets_a_warning(trial_of):
    with trial_of("NeverAnswers") as trial, only_stages("FIRST/examples", "SEARCH"):
        first = FirstPass(trial)

        assert first.run() is None

    assert first.warnings["DET-1"][0].startswith("every accepted command has the answer None")
    assert len(first.summary()["never_accepted"]) == 2


@pytest.mark.slow
def test_the_seed_alone_determines_the_search_and_a_correct_machine_is_never_suspected(trial_of):
    def histories(seed):
        with trial_of("Parcels", seed=seed) as trial, trial.probes.inserted():
            runs = [run for run, _ in GuidedSearch(trial).runs()]
        assert not any(run.is_suspicious for run in runs)
        return [run.history() for run in runs]

    assert histories(1) == histories(1) != histories(2)


@pytest.mark.slow
def test_a_flag_without_a_name_and_a_bytearray_do_not_disturb_the_search(trial_of):
    with trial_of("AnswersInByteArrays") as trial:
        assert (first := FirstPass(trial)).run() is None

    assert not first.warnings and set(first.tally.commands.values()) >= {None}


@pytest.mark.slow
def test_a_search_with_very_slow_steps_gives_up_with_a_warning(trial_of, monkeypatch):
    seconds = itertools.count()
    for module in "runs", "guided":
        monkeypatch.setattr(
            f"dengine_sm.conformance._search.{module}.process_time", seconds.__next__
        )

    with trial_of("Parcels") as trial, trial.probes.inserted():
        assert (first := FirstPass(trial)).follow_the_code() is None

    assert "ended early" in first.warnings["APPLY-1"][0] and next(seconds) < 20


@pytest.mark.slow
def test_repeated_waits_lead_to_no_date_that_a_correct_machine_cannot_handle(trial_of):
    step = Step(0, next(readings(b"book ann")), wait_ms=10**13)

    with trial_of("Parcels") as trial:
        (run := Run(trial)).follow(iter([step] * 50))

    assert (len(run.accepted), shown_time(run.time_ms)[:4]) == (50, "2073")


@pytest.fixture
def search():
    """A search without a machine, which a test tells about its runs."""
    trial = SimpleNamespace(
        seed=0,
        profile="standard",
        given_examples=[b"book ann"],
        workload=SimpleNamespace(queries=[]),
        probes=SimpleNamespace(take=dict, code=SimpleNamespace(constants=list)),
    )
    return GuidedSearch(trial)


def command_at(probe, *, wait_ms=0, is_accepted=True, answer=b""):
    """Return a finished command that has run the statement of one probe."""
    step = Step(0, next(readings(b"book ann")), wait_ms=wait_ms)
    return Done(step, is_accepted, {probe: 1}, answer)


def test_a_longer_answer_on_a_known_path_makes_a_run_worth_all_tests_once(search):
    search._learn([command_at(1)])
    run = [command_at(1), command_at(1, answer=b"ann bob cyd"), command_at(1)]

    assert search._learn(run) == 1
    assert search._learn(run) is None


def test_a_kept_history_has_the_waits_of_the_steps_that_it_leaves_out(search):
    rejected = command_at(1, wait_ms=5, is_accepted=False)

    search._learn([rejected, command_at(2, wait_ms=10), command_at(3, wait_ms=100)])

    assert [step.wait_ms for step in search._parent(3)] == [15, 100]


def test_a_shorter_history_replaces_a_longer_one_and_is_drawn_no_more_often(search):
    rejected = command_at(2, is_accepted=False)

    search._learn([command_at(1), rejected])
    search._learn([rejected])

    assert search._parent(2) == [rejected.step]
    assert len(search._keys_with[2]) == 1


def test_shrinking_goes_on_until_no_step_can_be_removed():
    def fails(steps):  # a step can be removed only after the one before it
        return steps[-1:] == [99] and steps == [*range(steps[0], 100)] and steps[0] <= 97

    assert shortened([*range(100)], fails) == [97, 98, 99]


def test_shrinking_ends_when_its_steps_are_spent():
    attempts = []

    shortened([*range(100)], attempts.append, 2 * (STEPS_OF_AN_ATTEMPT + 50))

    assert [*map(len, attempts)] == [50, 50]


@pytest.mark.parametrize("detour", ["xx", "xxx"])
@pytest.mark.parametrize("position", range(9))
def test_a_thorough_search_removes_steps_that_can_only_go_together(detour, position):
    needed = "abcdefgh"
    steps = needed[:position] + detour + needed[position:]

    observed = shortened(steps, lambda fewer: "".join(fewer) == needed, is_thorough=True)

    assert [*needed] == observed
