"""A pass names the author's lines that never ran, and no others."""

from __future__ import annotations

import importlib
import json
import re
import sys

import pytest
from conformance.brief_runs import briefly
from conformance.command_lines import run

from dengine_sm.conformance._search.never_ran import never_ran, summary_lines
from dengine_sm.conformance._subject.probes import Probes

pytestmark = pytest.mark.free_threaded

COUNTER = """
import os, time
from dengine_sm import Rejected, SimpleStateMachine
from rules import checked

def table():
    return {"step": 1}

TABLE = table()

class Counter(SimpleStateMachine):
    total = 0

    def apply(self, command):
        self.total += checked(command) * TABLE["step"]
        if self.total < 0:
            self.total = 0  # never
            return b"reset"
        return b"%d" % self.total

    def query(self, query):
        if time.tzname[0] == "+14":
            return b"%d" % self.total  # only in the kit's other processes
        return b"%d" % self.total

    def save(self, path):
        path.write_text(str(self.total))

    def load(self, path):
        self.total = int(path.read_text())

def client():
    return "no part of the machine"
"""
RULES = """
from dengine_sm import Rejected

def checked(command):
    if not command:
        return 0  # never
    if not command.isdigit() or len(command) > 9:
        raise Rejected("expected a number")
    return int(command)
"""
SUITE = """
import pytest
from counter import Counter
from dengine_sm.conformance import StateMachineTests, Workload
from dengine_sm.kv import KeyValueStateMachine, MemoryEngine

class Engine(MemoryEngine):
    def write(self, rows):
        assert rows is not None
        if None in rows:
            raise TypeError  # never
        super().write(rows)

class TestEngine(StateMachineTests):
    @pytest.fixture
    def open_state_machine(self, tmp_path):
        return lambda directory: KeyValueStateMachine(directory, Engine(directory))

class TestCounter(StateMachineTests):
    workload = Workload("counter", [b"5"], queries=[b"total"])

    @pytest.fixture
    def open_state_machine(self):
        return Counter
"""
EXPECTED = ["counter.py:17-18: self.total = 0  # never", "rules.py:6: return 0  # never"]
FORMS = '''
import enum, functools

HANDLERS = {}

def handles(function):
    HANDLERS[function.__name__] = function
    return function

@handles
def double(number):
    return 2 * number

@handles
def unused(number):
    return number  # never

class Base:
    def name(self):
        return "base"

class Machine(Base):
    def name(self):
        """Has a docstring."""
        class Colour(enum.Enum):
            RED = 1
        return super().name(), [one.name for one in Colour]

    @functools.cached_property
    def numbers(self):
        def each():
            nonlocal last
            for last in range(3):
                yield HANDLERS["double"](last) if last and last > 1 else last or None
        last = None
        return [*each()]

    def deep(self):
        try:
            return self.deep()
        except RecursionError:
            return "deep"

    def matched(self, value):
        match value:
            case 1:
                return "one"
            case _:
                return "other"  # never
'''


@pytest.fixture
def project(tmp_path):
    for name, text in {"counter": COUNTER, "rules": RULES, "test_mine": SUITE}.items():
        (tmp_path / f"{name}.py").write_text(text)
    return tmp_path


def listed(output, tests):
    return re.findall(rf"^{tests}: (\w+\.py:.*)", output, re.M)


@pytest.mark.slow
def test_the_command_names_them_in_the_summary_the_page_and_the_json(project):
    arguments = "counter:Counter --command 5 --query total --profile quick --json result.json"

    finished = run(f"dengine-sm conformance {arguments} --report page.html -- -k det_2", project)

    blocks = json.loads((project / "result.json").read_text())["never_ran"]
    assert (finished.returncode, listed(finished.stdout, "TestBackend")) == (0, EXPECTED)
    assert [(one["line"], one["last_line"]) for one in blocks] == [(17, 18), (6, 6)]
    assert json.loads((project / "result.json").read_text())["never_met"] == {}
    assert "<dt>17-18</dt><dd><code>self.total = 0" in (project / "page.html").read_text()


@pytest.mark.slow
@pytest.mark.every_python
def test_a_suite_names_them_for_an_engine_too_and_joins_its_workers(project):
    options = briefly("FIRST/engine_scenarios", "FIRST/examples", "FIRST/malformed", "START-3")

    output = run(f"pytest -n 2 -k 'apply_1 or start_3' {options}", project).stdout

    assert listed(output, "TestCounter") == EXPECTED
    assert listed(output, "TestEngine") == ["test_mine.py:11: raise TypeError  # never"]


@pytest.fixture
def forms(tmp_path, monkeypatch):
    (tmp_path / "forms.py").write_text(FORMS)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("forms")
    del sys.modules["forms"]


def use(machine):
    return machine.name(), machine.name.__doc__, machine.numbers, machine.matched(1)


def test_probes_change_no_result_and_are_removed_again(forms):
    probes, code = Probes([forms.Machine]), forms.Machine.name.__code__

    with probes.inserted():
        observed = use(forms.Machine()), forms.Machine().deep()

    assert observed == (use(forms.Machine()), "deep")
    assert forms.Machine.name.__code__ is code
    assert [text for *_, text in probes.never_ran()] == [
        "HANDLERS[function.__name__] = function",  # only another process sees the import
        "return function",
        "return number  # never",
        'return "other"  # never',
    ]


@pytest.mark.slow
def test_the_trace_function_of_a_debugger_or_of_coverage_sees_the_same_lines(forms):
    def traced_lines():
        def trace(frame, event, _):
            if frame.f_code.co_filename == forms.__file__:
                lines.update([frame.f_lineno] * (event == "line"))
                return trace
            return None

        lines, earlier = set(), sys.gettrace()
        sys.settrace(trace)
        try:
            use(forms.Machine())
            assert sys.gettrace() is trace
        finally:
            sys.settrace(earlier)
        return lines

    with Probes([forms.Machine]).inserted():
        observed = traced_lines()

    assert observed == traced_lines() != set()


def test_a_statement_that_any_worker_has_run_is_not_named_and_a_long_list_is_abridged():
    statements = [["/a.py", line, line, "pass"] for line in range(2, 60, 2)]

    lines = [*summary_lines(never_ran([statements[1:], statements[:-1]]))]

    assert (lines[0], lines[-1]) == ("/a.py:4: pass", "/a.py: also 54, 56")
