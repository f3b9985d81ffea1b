"""A mistake that shows only after thousands of calls gets a short finding that names its cause."""

import json
from collections import deque
from contextlib import closing

import pytest
from conformance.plugins.engines import DictEngine, DictView, subject_of
from conformance.plugins.lists import Lists, commands_in
from conformance.trials import after
from support.tallies import KEYS, Tally

from dengine_sm import Outcome, Rejected, SimpleStateMachine, Survives
from dengine_sm.conformance import Workload
from dengine_sm.conformance._checks.size_checks import renew_a_large_state
from dengine_sm.conformance._engine.operations import run_on_engine
from dengine_sm.conformance._harness.findings import MOST_LINES, Finding
from dengine_sm.conformance._search.first_pass import FirstPass
from dengine_sm.conformance._subject.observers import expect_whole_chunks
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.trial import Trial


def finding_of(engine, scenario, root):
    (finding,), _ = after(lambda trial: run_on_engine(trial, scenario), subject_of(engine), root)
    assert len(finding.history) < MOST_LINES
    return finding


def write_a_hundred(engine):
    for number in range(100):
        engine.write({b"%d" % number: b"old"})


class StoresFiftyRows(DictEngine):
    survives = Survives.KILL

    def __init__(self, directory):
        self.path = directory / "rows"

    def open(self):
        self.rows = dict.fromkeys(
            self.path.read_bytes().split() if self.path.exists() else (), b"old"
        )

    def close(self):
        self.path.write_bytes(b" ".join([*self.rows][:50]))


class NeverFindsSeventy(StoresFiftyRows):
    def get(self, key):
        return None if key == b"70" else super().get(key)


@pytest.mark.parametrize(
    ("engine", "is_from_restart"), [(StoresFiftyRows, True), (NeverFindsSeventy, False)]
)
def test_a_restart_is_blamed_only_if_the_read_was_right_before(engine, is_from_restart, tmp_path):
    def scenario(_, engine):
        write_a_hundred(engine)
        engine.reopen()
        engine.get([b"70"])

    finding = finding_of(engine, scenario, tmp_path)

    assert ("right before close() and open()" in finding.what) == is_from_restart
    assert ("def close" in finding.source) == (finding.clause == "CRASH-2") == is_from_restart
    assert [one.partition(".")[2] for one in finding.history if one[0] != " "] == [
        *("open()", "write({b'70': b'old'})", "close()", "open()", "get(b'70')")
    ]


class ShowsLaterWrites(DictEngine):
    class View(DictView):
        def get(self, key):
            return self.engine.rows.get(key)


def test_a_view_is_shown_between_the_writes_of_its_wrong_row(tmp_path):
    def scenario(_, engine):
        write_a_hundred(engine)
        view = engine.view()
        engine.write({b"70": b"new"})
        engine.view()
        view.get([b"70"])

    assert [
        one.partition(".")[2] or one
        for one in finding_of(ShowsLaterWrites, scenario, tmp_path).history[2:]
    ] == [
        "  (calls left out: 70 of write())",
        "write({b'70': b'old'})",
        "  (calls left out: 29 of write())",
        "view()",
        "write({b'70': b'new'})",
        "  (calls left out: 1 of view())",
        "get(b'70')",
    ]


class LoadsNoLimit(SimpleStateMachine):
    def __init__(self):
        self.names = deque(maxlen=5)

    def apply(self, command):
        if not command.startswith(b"add "):
            raise Rejected("expected add")
        self.names.append(command.hex())
        return b"%d" % len(self.names)

    def query(self, query):
        return b"%d" % len(self.names)

    def save(self, path):
        path.write_text(json.dumps([*self.names]))

    def load(self, path):
        self.names = deque(json.loads(path.read_text()))


@pytest.mark.slow
def test_the_history_of_a_large_state_is_shrunk(tmp_path):
    workload = Workload("names", [b"add ann", b"noise"], queries=[b"count"])
    subject = Subject(LoadsNoLimit, Survives.NOTHING, workload)

    (finding,), _ = after(renew_a_large_state, subject, tmp_path)

    assert sum(line.startswith("apply(") for line in finding.history) == 6


class TearsOneRead(Tally):
    """A machine with one torn read: its first answer after eleven commands ends in "torn"."""

    has_torn = False

    def text(self):
        total = sum(self.present()[1].values())
        if total == 11 and not type(self).has_torn:
            type(self).has_torn = True
            return "." * 500 + "11, torn"
        return "." * 500 + f"{total}, whole"


def test_a_torn_read_is_shown_beside_the_nearest_right_answer(tmp_path):
    machine = type("Torn", (TearsOneRead,), {})
    subject = Subject(machine, Survives.NOTHING, Workload("tally", KEYS, {"text": machine.text}))

    def observe(trial):
        with trial.case([[(b"a", 0)]] * 60) as case:
            expect_whole_chunks(case)

    (finding,), _ = after(observe, subject, tmp_path)

    assert "after entry 11:" in finding.expected
    assert finding.expected.endswith("11, whole'")
    assert finding.observed.endswith("11, torn'")
    assert len(finding.history) < 10


class DropsTheOldestInPlace(Lists):
    def execute(self, lists, words):
        match words:
            case ["add", name, item] if len(lists.get(name, ())) == 6:
                lists[name].pop(0)
                lists[name] = [*lists[name], item]
                return Outcome.APPLIED
        return super().execute(lists, words)


@pytest.mark.slow
def test_a_command_on_a_rare_path_overtakes_a_snapshot(tmp_path):
    workload = Workload("lists", [b"new a", b"add a x"], {"all": lambda one: one.get(b"all")})
    subject = Subject(DropsTheOldestInPlace, Survives.NOTHING, workload)

    with closing(Trial(subject, "quick", tmp_path)) as trial, trial.probes.inserted():
        finding = FirstPass(trial, {"SNAP-1"}).follow_the_code()

    assert finding.clause == "SNAP-1"
    assert commands_in(finding) == ["new", *["add"] * 7]


def test_the_json_abridges_a_very_long_history():
    finding = Finding("what", "one", "another", [f"apply({number})" for number in range(3000)])

    history = finding.as_json()["history"]

    assert history[4:7] == ["apply(4)", "(2987 more lines)", "apply(2992)"]
