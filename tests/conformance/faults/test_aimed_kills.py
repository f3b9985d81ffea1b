"""The kit repeats a compaction or a rollover that it has killed, and its reports name them."""

import re

import pytest
from conformance.plugins import compacting
from conformance.plugins.engines import subject_of
from conformance.trials import after

from dengine_sm.conformance._checks import crash
from dengine_sm.conformance._engine import faults, operations
from dengine_sm.conformance._faults import aimed_kills
from dengine_sm.conformance._harness.findings import failure_text

pytestmark = pytest.mark.slow


@pytest.fixture
def report_of(tmp_path, fork_server, monkeypatch):
    # Only the kills that go on are made, and a busy host must not use up their budget.
    monkeypatch.setattr(aimed_kills.AimedKills, "in_any_call", lambda _: ())
    monkeypatch.setattr(aimed_kills, "work_s", lambda: 0.0)

    def run(part, subject):
        findings, _ = after(part, subject, tmp_path, server=fork_server)
        return failure_text("CRASH-1", findings, "") if findings else "passed"

    return run


@pytest.mark.parametrize(
    ("engine", "expected"),
    [
        (compacting.AppendsToItsSpareFile, "expected  None.*until it again replaces checkpoint"),
        (compacting.NeedsANewSpareFile, r"FileExistsError.*flush\(\), as call number 136"),
        (compacting.NeedsANewSegment, r"FileExistsError.*which creates \*.log"),
    ],
)
def test_an_engine_meets_the_file_that_a_kill_has_left(engine, expected, report_of):
    assert re.search(expected, report_of(faults.kill_in_a_long_history, subject_of(engine)), re.S)


@pytest.mark.parametrize(
    ("machine", "expected"),
    [
        pytest.param(compacting.Tokens, "^passed", marks=pytest.mark.exhaustive),
        (compacting.RevivesTokens, "after a second crash.*until it again replaces journal"),
        (compacting.RevivesTokensAtOnce, r"after a second crash.*calls since the start: 1\)"),
    ],
)
def test_a_machine_meets_the_file_that_a_kill_has_left(machine, expected, report_of):
    def kill(trial):
        history, reads = crash._long_history(trial)
        crash._kill_in(trial, history[:200], reads)

    assert re.search(expected, report_of(kill, compacting.tokens_subject(machine)), re.S)


def test_a_history_keeps_the_write_that_has_replaced_a_file(report_of):
    def write(trial):
        operations.run_on_engine(trial, operations.many_writes)

    report = report_of(write, subject_of(compacting.CompactsOneRowTooFew))

    assert re.search(r"write\(.*\n +which replaces checkpoint and shortens journal\n", report)
    assert "def write" in report
