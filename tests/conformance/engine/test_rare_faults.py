"""Faults meet the code that seldom runs, and calls that may overlap meet each other."""

import re
from functools import partial

import pytest
from conformance.plugins.segments import (
    Queues,
    QueuesInAThread,
    QueuesInOneFile,
    SegmentEngine,
    subject_with,
)
from conformance.trials import after

from dengine_sm import Survives
from dengine_sm.conformance._checks import crash
from dengine_sm.conformance._engine import operations, races
from dengine_sm.conformance._search.first_pass import FirstPass
from dengine_sm.conformance._subject.observers import observe

pytestmark = pytest.mark.slow
repeated = partial(pytest.param, marks=pytest.mark.exhaustive)


@pytest.fixture
def history_of(tmp_path, fork_server):
    """Return a function that gives the history of a part's first finding, or "passed"."""

    def run(part, plugin, mistake):
        def unshrunk(trial):
            trial.shrinking_steps = 0
            part(trial)

        findings, _ = after(unshrunk, subject_with(plugin, mistake), tmp_path, server=fork_server)
        return "\n".join([*findings[0].history, findings[0].clause]) if findings else "passed"

    return run


@pytest.mark.parametrize("plugin", [SegmentEngine, repeated(Queues)])
@pytest.mark.parametrize(
    ("mistake", "expected"),
    [
        repeated("", "^passed"),
        ("unsynced_segment", "not synced: .*the file 000000.log"),
        ("unsynced_directory", "not synced: the directory state"),
        repeated("unsynced_checkpoint", "not synced: .*the file checkpoint"),
    ],
)
def test_the_power_fails_after_a_rollover(plugin, mistake, expected, history_of):
    def fail(trial):
        with trial.case(*crash._long_history(trial)) as case:
            crash._expect_power_failures(case, [""] * len(case.chunks), 200)

    assert re.search(expected, history_of(fail, plugin, mistake))


@pytest.mark.parametrize(
    ("plugin", "mistake", "expected"),
    [
        (QueuesInOneFile, "", "^passed"),
        (QueuesInOneFile, "torn_flush", r"flush\(\) is paused.*\nthe process is killed"),
        (QueuesInOneFile, "clean_too_late", r"flush\(\) is paused.*\nflush"),
        (QueuesInAThread, "dirty_too_early", r"apply_chunk\(\) is paused"),
        (SegmentEngine, "clean_too_late", r"is paused.*\nflush\(\)\npower fails"),
        repeated(SegmentEngine, "", "^passed"),
    ],
)
def test_a_crash_follows_a_flush_beside_a_chunk(plugin, mistake, expected, history_of):
    part = partial(crash.crash_after_overlaps, fault=plugin.survives)

    assert re.search(expected, history_of(part, plugin, mistake))


def test_a_read_meets_each_step_of_a_chunk(tmp_path):
    seen = []

    def read(trial):
        with trial.case([[(b"push %d x" % number, 0)] for number in range(8)]) as case:
            seen.extend(one for one in observe(case) if one.name == "len()")

    after(read, subject_with(QueuesInOneFile, "id_before_state"), tmp_path)

    assert any(one.value < one.before.index for one in seen)


def test_a_loss_that_needs_no_race_is_shown_without_one(history_of):
    part = partial(crash.crash_after_overlaps, fault=Survives.KILL)

    assert "in turn" in history_of(part, QueuesInOneFile, "never_renames")


@pytest.mark.parametrize(
    ("mistake", "expected"), [("", "^passed"), ("syncs_a_closed_segment", "needs two threads")]
)
def test_a_rollover_overtakes_a_flush(mistake, expected, history_of, monkeypatch):
    if mistake:  # On a busy host, the flush must still wait for each write.
        monkeypatch.setattr("dengine_sm.conformance._harness.overlap._WAITS", 5000)

    def part(trial):
        operations.run_on_engine(trial, races.paused_flushes)

    assert re.search(expected, history_of(part, SegmentEngine, mistake))


@pytest.mark.parametrize(
    ("mistake", "expected"),
    [
        repeated("", "^passed"),
        ("rare_change_in_place", "SNAP-1$"),
        ("rare_change_not_logged", "CRASH-2$"),
        repeated("rare_change_not_synced", "CRASH-3$"),
        repeated("rare_change_not_loaded", "SNAP-2$"),
    ],
)
def test_a_rare_command_meets_each_fault(mistake, expected, history_of):
    def search(trial):
        with trial.probes.inserted():
            found = FirstPass(trial).follow_the_code()
        trial.findings.clear()
        trial.keep(filter(None, [found]))

    assert re.search(expected, history_of(search, Queues, mistake))
