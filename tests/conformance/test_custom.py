"""The kit on machines with their own commands: hostile commands, traces and size."""

from __future__ import annotations

import re

import attrs
import pytest
from conformance.brief_runs import only_stages
from conformance.plugins.custom import BANKS, Bank, DurableBank, QueryBank, bank_subject
from conformance.trials import ShortTrial, after
from hypothesis import strategies as st
from support.effort import EFFORT
from support.variants import with_repeats

from dengine_sm.conformance._checks import crash, hostile_commands, idle_readers
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Trial
from dengine_sm.conformance._suite import CHECKS

MISTAKES = [name for name in BANKS if BANKS[name].clause]
REPEATS = """
    CopiesADeepNote ConvertsAnyDigits StoresBytesAsJson RoundsAnyDecimal
    BurnsANumberOnABadNote CachesAnOverdraft ChecksNoNumbers
""".split()  # noqa: SIM905 - many names
"""Their search is long, and the part of the check that finds them finds another machine, too."""
LATE_STAGES = {
    "SnapshotsTheFirstPageOnly": ["SNAP-2/renew_a_large_state"],
    "SnapshotsOnePageOfSavings": ["SNAP-2/renew_other_collections"],
    "DropsItsPinAfterManyChunks": ["SNAP-1/snapshot_under_load"],
    "LeavesACursorOpen": ["READ-1/files_stay_small"],
}
"""The stages that find these mistakes. The earlier stages of their checks take seconds."""


@pytest.mark.slow
@pytest.mark.parametrize("name", with_repeats(MISTAKES, REPEATS))
def test_a_mistake_is_found(name, tmp_path, fork_server, monkeypatch):
    if EFFORT == 1:  # test_engines.py has a mistake that goes through all rounds
        monkeypatch.setattr(idle_readers, "_ROUNDS", 1)

    bank = BANKS[name]
    trial = ShortTrial(bank_subject(name), tmp_path, fork_server, bank.finding)
    stages = LATE_STAGES.get(name, [])

    with only_stages(*stages), pytest.raises(pytest.fail.Exception, match=bank.finding):
        CHECKS[bank.clause](None, trial)


@pytest.mark.slow
def test_forgetting_a_last_chunk_without_effect_loses_no_write(tmp_path, fork_server):
    subject = bank_subject("FlushesOnlyAfterAChange")

    def kill(trial):
        crash.crash_after_each_ending(trial, subject.survives, [True])

    assert after(kill, subject, tmp_path, server=fork_server) == ([], [])


def test_a_kill_is_not_tested_if_no_other_process_can_load_the_machine(tmp_path):
    subject = attrs.evolve(bank_subject("DurableBank"), load=None)
    trial = Trial(subject, "quick", tmp_path)

    with pytest.raises(pytest.skip.Exception, match=r"not tested: another process .* module level"):
        CHECKS["CRASH-1"](None, trial)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["DurableBank", "CborBank", "WordBank", "PackedBank"])
def test_a_sound_machine_passes_with_a_derived_large_state(name, tmp_path):
    trial = Trial(bank_subject(name), "quick", tmp_path)

    for clause in ("APPLY-4", "APPLY-5", "SNAP-2") if name == "DurableBank" else ("APPLY-4",):
        CHECKS[clause](None, trial)

    ((kind, (small, large)),) = (one for one in trial.properties if one[0] != "reach")
    assert (kind, large["items"] - small["items"]) == ("apply_rates", 2300)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "clause"),
    [
        ("QueryBank", "READ-5"),
        ("GaugedBank", "READ-6"),
        ("Bank", "READ-3"),
        ("JournalBank", "READ-4"),
        ("JournalBank", "CRASH-4"),
        pytest.param("CheckedBank", "READ-4", marks=pytest.mark.exhaustive),
        ("ThreadedBank", "SNAP-1"),
        ("AuditedBank", "READ-1"),
    ],
)
def test_a_sound_machine_passes(name, clause, tmp_path, fork_server):
    trial = Trial(bank_subject(name), "quick", tmp_path, server=fork_server)

    CHECKS[clause](None, trial)

    assert not trial.findings


@pytest.mark.slow
def test_an_answer_of_the_machine_itself_is_not_called_expected(tmp_path):
    trial = Trial(bank_subject("CachesAnswersForEver"), "quick", tmp_path)

    sides = r"a machine that gets no queries: .*\n +a machine that gets them: .*\n +source "

    with pytest.raises(pytest.fail.Exception, match=sides) as failure:
        CHECKS["READ-5"](None, trial)

    assert "expected" not in str(failure.value)
    assert len(re.findall(r"^ +\d+ at \d+ ms", str(failure.value), re.M)) <= 4


@pytest.mark.parametrize(("bank", "reason"), [(Bank, "not bound"), (QueryBank, "not tested")])
def test_a_workload_without_queries_leaves_read_5_out(bank, reason, tmp_path):
    trial = Trial(Subject(bank, bank.survives, Bank.workload), "quick", tmp_path)

    with pytest.raises(pytest.skip.Exception, match=f"^{reason}: "):
        CHECKS["READ-5"](None, trial)


@pytest.mark.parametrize("queries", [b"count", ["count"], st.just(b"count")])
def test_queries_are_a_list_of_bytes(queries):
    with pytest.raises(TypeError, match="expected queries as a list of bytes"):
        attrs.evolve(Bank.workload, queries=queries)


def untested_by_snap_4(trial):
    trial.properties.clear()
    try:
        CHECKS["SNAP-4"](None, trial)
    except pytest.skip.Exception as skipped:
        pytest.fail(f"the check was skipped: {skipped}")
    return dict(trial.properties)["not_tested"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "grow", [None, lambda n, text: b'{"op": "open", "name": "%d", "note": "%s"}' % (n, b"x" * 40)]
)
def test_a_durable_machine_with_small_items_passes_snap_4(grow, tmp_path):
    class ShortTexts(DurableBank):
        def parse(self, data):
            return super().parse(data if len(data) < 100 else b"")

    workload = attrs.evolve(Bank.workload, grow=grow)
    trial = Trial(Subject(ShortTexts, ShortTexts.survives, workload), "quick", tmp_path)

    assert "400 characters" in untested_by_snap_4(trial)["remedy"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["BurnsANumberOnABadNote", "CachesAnOverdraft"])
def test_the_report_of_a_trace_names_the_rejected_command(name, tmp_path):
    # With examples, the test does not depend on what a release of Hypothesis draws.
    examples = [
        b'{"op": "open", "name": "ann", "note": "new"}',
        b'{"op": "add", "name": "ann", "amount": -3}',
        b'{"op": "add", "name": "ann", "amount": 1}',
    ]
    subject = bank_subject(name)
    workload = attrs.evolve(subject.workload, commands=examples)
    trial = Trial(attrs.evolve(subject, workload=workload), "quick", tmp_path)

    with pytest.raises(pytest.fail.Exception, match="a rejected command left something in memory"):
        CHECKS["APPLY-5"](None, trial)

    (finding,) = trial.findings.values()
    assert finding.history[0] == "start()"
    assert "  which is rejected" in finding.history
    assert finding.history[-1].startswith("without the rejected b'{")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_trace_that_needs_earlier_commands_is_found_with_any_seed(seed, tmp_path):
    def look(trial):
        trial.shrinking_steps = 0
        hostile_commands.look_for_traces(trial)

    (finding,), _ = after(look, bank_subject("CachesAnOverdraft"), tmp_path, seed=seed)

    assert "a replica that restarted" in finding.what


@pytest.mark.slow
def test_a_state_that_does_not_grow_is_partly_tested_unless_it_is_declared_bounded(tmp_path):
    workload = attrs.evolve(Bank.workload, commands=st.just(b'{"op": "close", "name": "ann"}'))
    unknown, bounded = (
        Trial(Subject(Bank, DurableBank.survives, one), "quick", tmp_path)
        for one in (workload, attrs.evolve(workload, is_bounded=True))
    )

    for trial in (unknown, bounded):
        CHECKS["APPLY-4"](None, trial)

    assert dict(unknown.properties)["not_tested"]["what"] == "a large state"
    assert "not_tested" not in dict(bounded.properties)
    assert "give Workload.grow" in untested_by_snap_4(unknown)["remedy"]
    with pytest.raises(pytest.skip.Exception, match=r"^not bound: "):
        CHECKS["SNAP-4"](None, bounded)


@pytest.mark.slow
def test_a_machine_with_a_capacity_passes_and_the_report_names_it(tmp_path):
    class Cache(Bank):
        def execute(self, accounts, command):
            super().execute(accounts, command)
            if len(accounts) > 250:
                del accounts[next(iter(accounts))]

    trial = Trial(Subject(Cache, Cache.survives, Cache.workload), "quick", tmp_path)

    CHECKS["APPLY-4"](None, trial)

    assert "more than 250 items" in dict(trial.properties)["not_tested"]["what"]


def test_a_bounded_state_cannot_grow():
    with pytest.raises(ValueError, match="expected grow or is_bounded, not both"):
        attrs.evolve(Bank.workload, is_bounded=True, grow=lambda number, text: b"")
