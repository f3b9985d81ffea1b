"""The first finding for an engine names the wrong call, its history and the author's line."""

import re
import threading
from contextlib import closing

import pytest
from conformance.plugins.engines import DictEngine, DictView, OnDisk, subject_of
from support.cli import cli

from dengine_sm import PluginError
from dengine_sm.conformance._engine.operations import run_scenarios
from dengine_sm.conformance._subject.trial import Trial
from dengine_sm.kv import key_value_backend
from dengine_sm.plugins._loader.trial_run import check_machine


class Strict(DictEngine):
    def write(self, rows):
        self.deleted = [self.rows[key] for key in rows if rows[key] is None]
        super().write(rows)


class Cursor(DictEngine):
    class View(DictView):
        def scan(self, start, stop):
            return super().scan(min(start, max(self.rows, default=b"")), stop)


class Unique(DictEngine):
    def write(self, rows):
        keys = {value: key for key, value in (self.rows | rows).items() if value is not None}
        self.rows = {key: value for value, key in keys.items()}


class OnePage(DictEngine):
    class View(DictView):
        def scan(self, start, stop):
            return [*super().scan(start, stop)][:2000]


class NeedsRows(DictEngine):
    def write(self, rows):
        self.last_key = max(rows)
        super().write(rows)


class IgnoresAnEmptyRange(DictEngine):
    class View(DictView):
        def scan(self, start, stop):
            return super().scan(start, None if start == stop else stop)


class StripsValues(DictEngine):
    def write(self, rows):
        super().write({key: value and value.strip() for key, value in rows.items()})


class PadsKeys(DictEngine):
    def write(self, rows):
        super().write({key.rstrip(b" "): value for key, value in rows.items()})


class SharesOneTransaction(DictEngine):
    def view(self):
        view = super().view()
        self.views = [*getattr(self, "views", ()), view]
        view.close = self.end_transaction
        return view

    def end_transaction(self):
        for view in self.views:
            view.rows = self.rows


class StaysInOneThread(DictEngine):
    def open(self):
        self.thread = threading.current_thread()
        super().open()

    def write(self, rows):
        if threading.current_thread() is not self.thread:
            raise RuntimeError("another thread")
        super().write(rows)


class NoView(DictEngine):
    def view(self):
        super().view()


def check(engine, **options):
    check_machine("mine", subject_of(engine).create, engine.survives, **options)


def place(method, offset=0):
    return f"({method.__code__.co_filename}:{method.__code__.co_firstlineno + offset})"


@pytest.mark.parametrize(
    ("engine", "clause", "call", "line"),
    [
        (Strict, "APPLY-4", "Strict.write({b'absent': None})", place(Strict.write, 1)),
        (Cursor, "READ-2", "View.scan(b'g', None)", place(Cursor.View.scan)),
        (Unique, "APPLY-4", "Unique.get(b'a')", place(Unique.get)),
        (OnePage, "READ-2", "View.scan(b'', None)", place(OnePage.View.scan)),
        (NoView, "APPLY-4", "NoView.view()", place(NoView.view)),
    ],
    ids=["absent key", "after the last key", "equal values", "long scan", "no view"],
)
def test_the_loader_and_the_kit_name_the_cause(tmp_path, engine, clause, call, line):
    with pytest.raises(PluginError) as raised:
        check(engine, is_thorough=True)
    with closing(Trial(subject_of(engine), "quick", tmp_path)) as trial:
        assert run_scenarios(trial) == clause

    (text,), (finding,) = raised.value.findings, trial.findings.values()
    assert re.fullmatch(f"{re.escape(call)}.* {re.escape(line)}", text.splitlines()[0])
    assert finding.observed.endswith(line)
    assert finding.history[-1] == call
    assert len(finding.history) < 8


@pytest.mark.slow
def test_a_sound_engine_passes():
    check(OnDisk, is_thorough=True)


@pytest.mark.parametrize(
    "engine",
    [
        Strict,
        Cursor,
        Unique,
        NeedsRows,
        IgnoresAnEmptyRange,
        StripsValues,
        PadsKeys,
        SharesOneTransaction,
    ],
)
def test_a_node_refuses_an_engine_whose_mistake_is_cheap_to_find(engine):
    with pytest.raises(PluginError) as raised:
        check(engine)

    assert "history" not in raised.value.findings[0]  # no scenario was needed


def test_a_node_starts_with_an_engine_that_only_the_command_refuses(monkeypatch):
    backend = key_value_backend("mine", OnePage, survives=OnePage.survives)
    monkeypatch.setattr("dengine_sm.plugins._loader.load.find", lambda *_: backend)

    check(OnePage)

    assert "observed no more rows" in cli("check", "mine", code=3).stderr


def test_a_node_explains_a_failure_of_the_machine_by_its_engine():
    with pytest.raises(PluginError) as raised:
        check(StaysInOneThread)

    assert [line.strip() for line in raised.value.findings[0].splitlines()[2:]] == [
        "StaysInOneThread.open()",
        "then, in another thread:",
        "StaysInOneThread.write({b'd': b'4', b'b': b'2', b'f': b'6'})",
    ]
