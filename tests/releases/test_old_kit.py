"""Test classes that were written for the conformance kit of d706cf8."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest
from support.effort import EFFORT

from dengine_sm import conformance

CLASSES = """
import pytest
from hypothesis import strategies as st
from dengine_sm import Durability, Limits, Outcome
from dengine_sm.application import ApplicationStateMachine
from dengine_sm.backends import create_file, create_memory
from dengine_sm.conformance import ApplicationWorkload, StateMachineTests
from dengine_sm.kv import KeyValueStateMachine, RamStore

class TestFile(StateMachineTests):
    keeps_state_in_memory = True

    @pytest.fixture
    def open_state_machine(self):
        return create_file

class TestTransient(StateMachineTests):
    durability = Durability.TRANSIENT
    limits = Limits(max_key_bytes=100)

    @pytest.fixture
    def open_state_machine(self):
        return lambda directory: KeyValueStateMachine(RamStore(), limits=self.limits)

class TestForgetful(StateMachineTests):  # promises ON_FLUSH by default
    known_failures = {"test_crash_2_a_killed_machine_keeps_what_was_flushed": "in memory"}

    @pytest.fixture
    def open_state_machine(self):
        return create_memory

class Tape:
    text = b""

    def apply(self, entry):
        self.text += entry.data
        return Outcome.APPLIED, b"%d" % entry.timestamp_ms

    def get(self, key):
        return self.text

    def len(self):
        return len(self.text)

    def dump(self):
        return [self.text]

    def load(self, records):
        (self.text,) = records

class TestTape(StateMachineTests):
    workload = ApplicationWorkload("tape/1", Tape, st.binary(max_size=2), lambda one: one.get(b""))

    @pytest.fixture
    def open_state_machine(self):
        return lambda directory: ApplicationStateMachine(Tape, directory, format="tape/1")
"""
EXPECTED = {
    ("TestFile", "crash_2"): "PASSED",
    ("TestFile", "snap_4"): "SKIPPED",
    ("TestTransient", "crash_2"): "SKIPPED",
    ("TestTransient", "snap_2"): "PASSED",
    ("TestForgetful", "crash_2"): "XFAIL",
    ("TestTape", "apply_4"): "PASSED",
    ("TestTape", "read_1"): "SKIPPED",
}


@pytest.mark.slow
def test_old_classes_run_todays_checks(tmp_path):
    (tmp_path / "test_old.py").write_text(CLASSES)
    chosen = " or ".join(f"({name} and {check})" for name, check in EXPECTED)
    command = [sys.executable, "-m", "pytest", "-v", "--conformance-seed=3", "-k", chosen]
    command += ["--conformance-profile=quick"] * (EFFORT == 1)

    shown = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, check=False
    ).stdout

    found = re.findall(r"::(\w+)::test_([a-z]+_\d)\w+ (?:<- \S+ )?([A-Z]+)", shown)
    assert {(name, check): outcome for name, check, outcome in found} == EXPECTED, shown
    assert "TestTransient.durability is deprecated" in shown


def test_a_known_failure_with_an_old_name_is_reported():
    failures = {"test_apply_1_results_match_entries": "reason"}
    with pytest.warns(DeprecationWarning, match="no longer has that test"):
        type("Old", (conformance.StateMachineTests,), {"known_failures": failures})


@pytest.mark.parametrize("name", ["run_conformance", "subject_of_backend"])
def test_a_removed_name_names_its_replacement(name):
    with pytest.raises(ImportError, match="dengine-sm conformance NAME"):
        getattr(conformance, name)
