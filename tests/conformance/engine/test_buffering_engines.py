"""The kit names the usual mistakes of an engine that buffers, and the faults that it escapes."""

from __future__ import annotations

import json

import pytest
from conformance.command_lines import run
from conformance.plugins.buffering import (
    Buffers,
    EmptiesItsFileBeforeAWrite,
    FlushesNothing,
    HasNoFlush,
    HidesTheErrorOfItsFlush,
    RepeatsItsErrorInClose,
)
from conformance.plugins.engines import DictEngine, subject_of
from conformance.trials import ShortTrial, after

from dengine_sm.conformance._checks.crash import fill_disks
from dengine_sm.conformance._suite import CHECKS

pytestmark = pytest.mark.slow

IDLE_CHECKS = """
from dengine_sm.conformance._harness import skips

def pytest_pyfunc_call(pyfuncitem):
    if pyfuncitem.function.clause == "APPLY-3":
        skips.%s("no write fails", "make one fail")
    return True
"""


@pytest.fixture
def failure_of(tmp_path, fork_server):
    def check(engine, clause):
        with pytest.raises(pytest.fail.Exception) as raised:
            CHECKS[clause](None, ShortTrial(subject_of(engine), tmp_path, fork_server))

        return str(raised.value)

    return check


@pytest.mark.parametrize("clause", ["CRASH-1", "CRASH-2"])
def test_a_missing_flush_is_named(failure_of, clause):
    assert "HasNoFlush has no flush() of its own" in failure_of(HasNoFlush, clause)


def test_a_wrong_flush_is_not_called_missing(failure_of):
    assert "has no flush()" not in failure_of(FlushesNothing, "CRASH-2")


def test_a_flush_is_not_advised_for_a_loss_within_a_write(failure_of, monkeypatch):
    # A busy host must not use up the budget before the kill that shows the mistake.
    monkeypatch.setattr("dengine_sm.conformance._faults.aimed_kills.work_s", lambda: 0.0)

    text = failure_of(EmptiesItsFileBeforeAWrite, "CRASH-1")

    assert "\n  flushed writes are lost after the crash\n" in text
    assert "has no flush()" not in text


def test_a_close_that_raises_after_a_failed_write_is_named(failure_of):
    text = failure_of(RepeatsItsErrorInClose, "CRASH-4")

    assert "\n  close() after a full disk\n" in text
    assert "buffering.py:" in text
    assert "start" not in text.partition("\n\n")[2]


def test_a_full_disk_that_counts_as_corruption_has_a_remedy(failure_of):
    text = " ".join(failure_of(HidesTheErrorOfItsFlush, "CRASH-4").split())

    assert "error of flush()" in text
    assert "rebuilds the state instead of waiting for room; raise OSError" in text
    assert "observed CorruptionError: " in text


@pytest.mark.parametrize(
    ("engine", "expected"),
    [(Buffers, []), (DictEngine, ["a full disk, because no call fails when no file can grow"])],
)
def test_a_full_disk_that_no_call_meets_is_not_tested(engine, expected, tmp_path, fork_server):
    _, left_out = after(fill_disks, subject_of(engine), tmp_path, server=fork_server)

    assert expected == left_out


def test_a_chunk_that_cannot_be_made_to_fail_is_not_tested_on_rocksdb(tmp_path):
    options = "--profile quick --json report.json --report page.html -- -k apply_3"

    output = run(f"dengine-sm conformance rocksdb {options}", tmp_path).stdout

    assert "a failed chunk changes nothing ... not tested" in output
    assert "not tested  APPLY-3: the kit could not inject the fault" in output
    assert '<div class="outcome">not tested</div>' in (tmp_path / "page.html").read_text()

    (clause,) = json.loads((tmp_path / "report.json").read_text())["clauses"]
    assert clause["outcome"] == "skipped"
    assert "apply_chunk() does not fail" in clause["not_tested"][0]["what"]


@pytest.mark.parametrize(
    ("skip", "verdict"),
    [
        ("not_injected", "passed (not tested: APPLY-3)"),
        ("not_tested", "incomplete (1 of 27 clauses not tested)"),
    ],
)
def test_the_verdict_names_a_fault_that_was_not_injected(tmp_path, skip, verdict):
    (tmp_path / "idle_checks.py").write_text(IDLE_CHECKS % skip)
    options = "--json report.json --report page.html -- -p idle_checks"

    output = run(f"dengine-sm conformance memory {options}", tmp_path).stdout

    result = json.loads((tmp_path / "report.json").read_text())
    assert output.endswith(f"verdict: {verdict}\n")
    assert (result["verdict"], result["not_tested"]) == (verdict.split()[0], ["APPLY-3"])
    assert "<dt>not tested</dt><dd>APPLY-3</dd>" in (tmp_path / "page.html").read_text()
