"""A report leads to the cause: the changed item, the engine's row, a warning, or a deadlock."""

from __future__ import annotations

import pickle
import re
from collections import defaultdict, deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from copy import deepcopy
from decimal import Decimal
from threading import Event

import attrs
import pytest
from conformance.brief_runs import briefly
from conformance.command_lines import run
from conformance.plugins import custom, engines
from conformance.plugins.ordinary import Shelf

from dengine_sm import Survives
from dengine_sm.conformance import Workload
from dengine_sm.conformance._engine.operations import in_engine_terms
from dengine_sm.conformance._harness.findings import Finding
from dengine_sm.conformance._harness.watchdog import SAMPLES, Watchdog
from dengine_sm.conformance._search.lost_attributes import with_lost_attributes
from dengine_sm.conformance._subject.divergence import blame
from dengine_sm.conformance._subject.source import clause_of_hang
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Trial
from dengine_sm.contract import Entry

WORKLOAD = Workload("shelf", Shelf.commands, queries=[b"all"])
SHARED = [1]
MISTAKES = """
import time
from conformance.plugins.ordinary import Shelf
from conformance.plugins.broken_engines import SkipsWrites

class AsksTheClock(Shelf):
    def query(self, query):
        return b"%d" % time.time_ns()
"""


@attrs.define
class Job:
    price: object


@pytest.mark.parametrize(
    ("saved", "loaded", "words"),
    [
        ({"a": {1: "x"}}, {"a": {"1": "x"}}, "self.jobs['a'].keys()[0] was 1, and is '1'"),
        ({"b": 1, "a": 2}, {"a": 2, "b": 1}, "self.jobs.keys()[0] was 'b', and is 'a'"),
        ({"b": (1,), "a": (2,)}, {"a": [3], "b": [1]}, "self.jobs['a'][0] was 2, and is 3"),
        ([{1}], [[1]], "self.jobs[0] was of type set, and is of type list"),
        (defaultdict(int), {}, "it was of type defaultdict, and is of type dict"),
        (deque(maxlen=3), deque(), "self.jobs.maxlen was 3, and is None"),
        ([Job(Decimal(1))], [Job(1.0)], "self.jobs[0].price was Decimal('1'), and is 1.0"),
        ([*range(1001)], [*range(1000)], "self.jobs[1000] was 1000, and is absent"),
        ([SHARED, SHARED], [[1], [1]], "the same object as self.jobs[0], and is of type list"),
    ],
)
def test_a_difference_after_a_reload_names_the_item(tmp_path, saved, loaded, words):
    class Mine(Shelf):
        def __init__(self):
            super().__init__()
            self.jobs, self.file = None, str(self.directory)

        def apply(self, command):
            self.jobs = deepcopy(saved)

        def load(self, path):
            self.jobs = deepcopy(loaded)

        def query(self, query):
            return pickle.dumps(self.jobs)

    with closing(Trial(Subject(Mine, Survives.NOTHING, WORKLOAD), "quick", tmp_path)) as trial:
        finding = blame(trial, [Entry(1, 1, 1, 1, b"fill"), None], None)
        cause = with_lost_attributes(trial, finding).cause

    assert cause.startswith("self.jobs differs")
    assert cause.endswith(words)
    assert "self.file" not in cause


def test_a_difference_after_a_restart_names_the_item(tmp_path):
    class Mine(custom.DurableBank):
        def start(self):
            super().start()
            self.state[1].pop("ann", None)

    entry = Entry(1, 1, 1, 1, b'{"op": "open", "name": "ann", "note": ""}')
    with closing(Trial(Subject(Mine, Mine.survives, Mine.workload), "quick", tmp_path)) as trial:
        cause = with_lost_attributes(trial, blame(trial, [entry, None], None)).cause

    assert "after a restart: self.state[1]['ann'] was of type list, and is absent" in cause


def test_a_call_that_waits_has_its_inner_frame_and_the_commands_up_to_it(tmp_path):
    waits, released = Event(), Event()

    class Mine(Shelf):
        def take(self, name, count):
            waits.set()
            released.wait()

    trial = Trial(Subject(Mine, Survives.NOTHING, WORKLOAD), "quick", tmp_path)
    chunk = [(command, 0) for command in (b"put a 1", b"take a 1", b"put b 1")]
    with closing(trial), trial.case([chunk]) as case, ThreadPoolExecutor() as pool:
        pool.submit(case.open().apply_all, case.chunks)
        try:
            waits.wait(60)
            watchdog = Watchdog()
            *_, text = [watchdog.sample() for _ in range(SAMPLES + 1)]
            history = case.lines()
        finally:
            released.set()

    assert re.match(r"Shelf.apply\(.*\nin \S+Mine.take\(.*\nwith command = b'take a 1'", text)
    assert history[-2:] == ("apply(b'put a 1')", "apply(b'take a 1')")


@pytest.mark.parametrize(("other", "clause"), [("compact", "SNAP-1"), ("apply", "")])
def test_methods_that_block_each_other_keep_the_clause_of_the_check(other, clause):
    observed = f"it hangs\nin Mine.get() (a.py:2)\nmeanwhile, Mine.{other}() (a.py:3)"

    assert clause == clause_of_hang(Finding("Mine.save() (a.py:1)", "", observed))


@pytest.mark.slow
def test_a_crash_that_only_the_machine_has_met_is_told_in_the_calls_of_the_engine(tmp_path):
    history = "the log: apply_chunk(entries 1 to 1)", "  1: Put()", "stop() returns", "start()"
    trial = Trial(engines.subject_of(engines.DictEngine), "quick", tmp_path)
    trial._is_slow = True

    with closing(trial):
        finding = in_engine_terms(trial, Finding("", "", "", history, clause="CRASH-3"))

    assert finding.history == ["close() returns", "open()"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "pattern"),
    [
        ("SkipsWrites -- -k crash_2", r"wrong row has the key (b'.*?').*SkipsWrites.write\(.*\1"),
        (
            "AsksTheClock --command 'put a 1' --query all -- -k read_5",
            r"\n    warning +[^\n]*mine.py:8[^\n]* uses .*\n    history",
        ),
    ],
    ids=["the rows of an engine", "a warning"],
)
def test_the_command_prints_the_cause_with_the_finding(tmp_path, arguments, pattern):
    (tmp_path / "mine.py").write_text(MISTAKES)

    command = f"TMPDIR={tmp_path} dengine-sm conformance --profile quick mine:{arguments}"
    finished = run(f"{command} {briefly(shrinks=False)}", tmp_path)

    assert re.search(pattern, finished.stdout, re.S), finished.stdout + finished.stderr
    assert "apply_chunk" not in finished.stdout
