"""The kit grows a collection beyond the limits in the code, or names those that it cannot reach."""

import importlib
import json
import sys

import pytest
from conformance.trials import after

from dengine_sm import Survives
from dengine_sm.conformance import Workload
from dengine_sm.conformance._checks import beyond_limits
from dengine_sm.conformance._harness import budgets
from dengine_sm.conformance._search.lost_attributes import with_lost_attributes
from dengine_sm.conformance._subject import divergence
from dengine_sm.conformance._subject.authors_code import AuthorsCode
from dengine_sm.conformance._subject.large_states import growth_of
from dengine_sm.conformance._subject.size_limits import size_limits
from dengine_sm.conformance._subject.subject import Subject

INBOX = """
import json
from dengine_sm import Rejected, SimpleStateMachine

MOST = {most}

class Inbox(SimpleStateMachine):
    def __init__(self, pages=4 * MOST):
        self.seen, self.spam, self.pages = dict(), [], pages

    def apply(self, command):
        if not command.startswith(b"deliver ") or len(command) > 70_000:
            raise Rejected("expected deliver")
        is_new = (name := command[8:].hex()) not in self.seen
        self.seen.setdefault(name, True)
        {rule}
        return {answer}

    def query(self, query):
        return b"%d" % (query.removeprefix(b"has ").hex() in self.seen)

    def save(self, path):
        path.write_text(json.dumps(self.seen, sort_keys={sorts}))

    def load(self, path):
        self.seen = json.loads(path.read_text())
"""
DROPS_ONE = "if len(self.seen) > MOST: del self.seen[next(iter(self.seen))]"
DROPS_HALF = "if len(self.seen) > 2 * MOST: self.seen = dict([*self.seen.items()][-MOST:])"


@pytest.fixture
def inbox(tmp_path, monkeypatch):
    def load(most=3000, rule=DROPS_ONE, answer='b"%d" % is_new', sorts=False):
        source = INBOX.format(most=most, rule=rule, answer=answer, sorts=sorts)
        (tmp_path / "inbox.py").write_text(source)
        return importlib.import_module("inbox").Inbox

    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)
    yield load
    del sys.modules["inbox"]


@pytest.fixture
def grown(tmp_path, monkeypatch):
    monkeypatch.setattr(beyond_limits, "work_s", lambda: 0.0)  # the host may be busy

    def part(trial):
        trial.shrinking_steps = 0
        beyond_limits.grow_beyond_limits(trial, [growth_of(trial)])
        for what, finding in trial.findings.items():
            trial.findings[what] = with_lost_attributes(trial, finding)

    def run(machine, query=b"any", grow=None):
        workload = Workload("inbox", [b"deliver a"], queries=[query], grow=grow)
        return after(part, Subject(machine, Survives.NOTHING, workload), tmp_path / "trial")

    return run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "workload"),
    [
        ({"most": 1500}, {}),
        ({"most": 40}, {}),
        ({"most": 700, "rule": DROPS_HALF}, {}),
        ({"most": 700, "answer": None}, {"query": b"has a"}),
        ({"most": 700}, {"grow": lambda number, _: b"deliver %09d" % number}),
    ],
)
def test_a_snapshot_that_forgets_the_order_of_eviction_fails(code, workload, inbox, grown):
    (finding,), _ = grown(inbox(sorts=True, **code), **workload)

    assert finding.clause == "SNAP-2"
    assert finding.cause.startswith("self.seen differs in its order")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ({}, []),
        ({"rule": DROPS_HALF}, []),
        ({"most": 100_000}, ["the limit of 100,000 items at inbox.py:16"]),
        ({"rule": "assert len(self.spam) < MOST"}, ["the limit of 3,000 items at inbox.py:16"]),
    ],
)
def test_a_pass_names_only_a_limit_that_was_not_reached(code, expected, inbox, grown):
    assert grown(inbox(**code)) == ([], expected)


def test_a_slow_machine_gets_fewer_items_and_its_limit_is_named(inbox, grown, monkeypatch):
    monkeypatch.setattr(beyond_limits, "work_s", iter(range(1000)).__next__)

    assert grown(inbox()) == ([], ["the limit of 3,000 items at inbox.py:16"])


def test_a_machine_that_waits_gets_fewer_items(inbox, grown, monkeypatch):
    monkeypatch.setattr(beyond_limits, "work_s", budgets.work_s)
    monkeypatch.setattr(budgets, "monotonic", iter(range(0, 6000, 60)).__next__)

    assert grown(inbox()) == ([], ["the limit of 3,000 items at inbox.py:16"])


def test_a_slow_reload_ends_the_growth(inbox, grown, monkeypatch):
    loaded = [0]

    class LoadsSlowly(inbox()):
        def load(self, path):
            super().load(path)
            loaded.append(len(self.seen))

    monkeypatch.setattr(beyond_limits, "_UNTIMED_ITEMS", 500)
    monkeypatch.setattr(beyond_limits, "work_s", lambda: sum(loaded) / 300)

    findings, _ = grown(LoadsSlowly)

    assert not findings
    assert 250 < max(loaded) < 600


def test_large_items_do_not_fill_the_memory(inbox, grown):
    machine = inbox(rule=f"self.seen[name] = 'x' * 10_000\n        {DROPS_ONE}")

    assert grown(machine) == ([], ["the limit of 3,000 items at inbox.py:17"])


@pytest.mark.parametrize(("method", "fails"), [("apply", False), ("save", False), ("load", True)])
def test_a_capacity_fails_only_if_it_loses_the_state(method, fails, inbox, grown):
    machine = inbox(most=200, rule="")
    unlimited = getattr(machine, method)

    def limited(self, argument):
        result = unlimited(self, argument)
        if len(self.seen) > 500:
            raise OverflowError("full")
        return result

    setattr(machine, method, limited)
    findings, warnings = grown(machine)

    assert bool(findings) == fails
    assert "OverflowError: full" in (findings[0].observed if fails else warnings[0])


def test_a_very_long_history_is_explained_without_shrinking(inbox, grown, monkeypatch):
    monkeypatch.setitem(divergence._MOST_SHRUNK, "quick", 100)
    monkeypatch.setattr(divergence, "shortened", lambda *_: pytest.fail("it was shrunk"))

    (finding,), _ = grown(inbox(most=40, sorts=True))

    assert finding.cause.startswith("self.seen differs in its order")


def test_a_query_gets_a_numeric_id_as_a_number(inbox, grown):
    machine = inbox(most=350, answer=None, sorts=True)
    has = machine.query
    machine.query = lambda self, query: has(self, b"%d" % json.loads(query)["id"])

    (finding,), _ = grown(machine, b'{"id": -1}', lambda number, _: b"deliver %d" % number)

    assert finding.clause == "SNAP-2"


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ("while self.pages <= len(self.spam[name]): pass", [12_000]),
        ("self.spam = deque(maxlen=1 << 16)", [65_536]),
        ("del self.spam[:-MOST]", [3000]),
        ("excess = len(self.seen) - (MOST + 5)", [3005]),
        ("db.execute('SELECT id FROM seen LIMIT -1 OFFSET ?', [MOST])", [3000]),
        ("db.execute('SELECT id FROM seen LIMIT 900')", [900]),
        ("assert int(name[:MOST]) < 10**9 and len(name) < MOST", []),
    ],
)
def test_a_size_limit_is_told_from_other_constants(rule, expected, inbox):
    assert [one.items for one in size_limits(AuthorsCode([inbox(rule=rule)]))] == expected
