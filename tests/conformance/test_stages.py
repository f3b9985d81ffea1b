"""The table of stages decides what runs, and `matrix.py` can switch off each of its rows."""

from __future__ import annotations

from contextlib import closing
from functools import partial
from types import SimpleNamespace

import pytest
from conformance import matrix
from conformance.plugins import broken, engines, ordinary, shop
from support.leases import Leases

from dengine_sm import Survives
from dengine_sm.application import Application
from dengine_sm.conformance import Workload, _stages
from dengine_sm.conformance._application.suite import machine_workload
from dengine_sm.conformance._checks import determinism
from dengine_sm.conformance._harness.findings import (
    CLAUSES,
    MACHINE_PROMISES,
    STORE_CLAUSES,
    Finding,
)
from dengine_sm.conformance._search.first_pass import FirstPass
from dengine_sm.conformance._stages import STAGES, Kind, Stage, kinds_of, stages_for
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Trial
from dengine_sm.conformance._suite import CHECKS
from dengine_sm.kv import KeyValueStateMachine, MemoryEngine


class DeletesEmptyValues(ordinary.DeletesEmptyValues):
    survives = Survives.NOTHING


class Subclass(KeyValueStateMachine):
    def __init__(self, directory):
        super().__init__(directory, MemoryEngine(directory))


SUBJECTS = {
    Kind.BUILT_IN | Kind.ENGINE: engines.subject_of(engines.DictEngine),
    Kind.KEY_VALUE | Kind.ENGINE: Subject(Subclass, Survives.NOTHING),
    Kind.FOUR_METHODS: ordinary.subject_of("Shelf"),
    Kind.TWENTY_METHODS: broken.careful_bank_subject("RestartsWithNoNan"),
    Kind.MACHINE: Subject(
        partial(Application, shop.Shop), Survives.NOTHING, machine_workload(shop.Shop)
    ),
}


def test_every_clause_has_a_stage():
    clauses = {stage.clause for stage in matrix.STAGE_NAMED.values()}

    assert clauses == {"FIRST", "SEARCH", *CLAUSES, *MACHINE_PROMISES}


def test_no_two_stages_have_one_name():
    stages = [stage for stage in STAGES if not isinstance(stage.run, _stages.NotBound)]

    assert stages == [*matrix.STAGE_NAMED.values()]


def test_alone_names_only_real_stages_and_clauses():
    finders = {finder for text in matrix.ALONE.values() for finder in text.split()}

    assert finders <= {*matrix.STAGE_NAMED, *CLAUSES, *STORE_CLAUSES}


@pytest.mark.parametrize("kinds", SUBJECTS, ids=lambda kinds: kinds.name)
def test_a_subject_has_its_kinds_and_no_check_passes_without_a_stage(kinds, tmp_path):
    trial = Trial(SUBJECTS[kinds], "quick", tmp_path)

    assert kinds_of(trial) == kinds
    assert [clause for clause in CLAUSES if not any(stages_for(trial, clause))] == []


def test_each_stage_can_be_switched_off(monkeypatch):
    monkeypatch.setattr(_stages, "kinds_of", lambda _: _stages.ALL)
    trial = SimpleNamespace(has_engine=False, subject=SUBJECTS[Kind.MACHINE])
    trial.unstarted = Subclass.__new__(Subclass)
    named = {stage.run: stage.run for stage in STAGES if isinstance(stage.run, str)}

    def count(clause):
        return len([*stages_for(trial, clause, **named)])

    for name, stage in matrix.STAGE_NAMED.items():
        with_the_stage = count(stage.clause)
        with matrix.switched_off(name):
            assert count(stage.clause) == with_the_stage - 1, name


def test_a_check_runs_the_rows_of_its_kind_until_one_has_a_finding(tmp_path, monkeypatch):
    calls = []
    table = [
        Stage("APPLY-1", lambda _: calls.append("of another kind"), Kind.ENGINE),
        Stage("APPLY-2", lambda _: calls.append("of another clause")),
        Stage("APPLY-1", lambda _: calls.append("not offered"), only_if=lambda _: False),
        Stage("APPLY-1", lambda _: calls.append("first"), Kind.FOUR_METHODS),
        Stage("APPLY-1", lambda trial: trial.keep([Finding("a mistake", "1", "2")])),
        Stage("APPLY-1", lambda _: calls.append("after the finding")),
    ]
    monkeypatch.setattr(_stages, "STAGES", table)

    with pytest.raises(pytest.fail.Exception, match="a mistake"):
        CHECKS["APPLY-1"](None, Trial(SUBJECTS[Kind.FOUR_METHODS], "quick", tmp_path))

    assert calls == ["first"]


def test_the_first_pass_misses_a_mistake_without_its_stage(tmp_path):
    subject = engines.subject_of(DeletesEmptyValues)

    def finding():
        with closing(Trial(subject, "quick", tmp_path)) as trial:
            return FirstPass(trial).short_histories()

    with matrix.switched_off("FIRST/examples"):
        assert finding() is not None
        with matrix.switched_off("FIRST/engine_scenarios"):
            assert finding() is None


def test_the_printed_table_has_only_the_rows_of_its_kinds():
    of_an_engine = [*matrix.table_for(Kind.BUILT_IN | Kind.ENGINE)]
    of_a_class = [*matrix.table_for(Kind.FOUR_METHODS)]

    assert "APPLY-4/large_writes" in {*of_an_engine} - {*of_a_class}
    assert "APPLY-5/look_for_traces" in {*of_a_class} - {*of_an_engine}
    assert [*matrix.table_for(Kind.ENGINE)] == of_an_engine


@pytest.mark.parametrize("workload", [None, Workload("leases", [b"take a 7"], queries=[b"held"])])
def test_on_deadline_is_tested_with_any_commands(workload, tmp_path, monkeypatch):
    tested = []
    monkeypatch.setattr(determinism, "check_deadlines", tested.append)
    trial = Trial(Subject(Leases, Survives.NOTHING, workload), "quick", tmp_path)

    next(stages_for(trial, "DET-3"))()

    assert tested == [trial]


@pytest.mark.slow
def test_the_check_of_memory_reports_a_constructor_that_raises(tmp_path):
    def create(directory):
        raise ValueError("no licence")

    workload = Workload("notes", [b"add a"], queries=[b"all"])
    trial = Trial(Subject(create, Survives.KILL, workload), "quick", tmp_path)

    with pytest.raises((pytest.fail.Exception, pytest.skip.Exception), match="no licence") as end:
        CHECKS["SNAP-4"](None, trial)

    assert end.type is pytest.fail.Exception
