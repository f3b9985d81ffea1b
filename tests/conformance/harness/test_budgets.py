"""A machine whose commands get slower as its state grows gets shorter chains and logs."""

from __future__ import annotations

import copy
import itertools
import json
import sys
from collections import Counter
from contextlib import closing
from functools import partial

import pytest
from hypothesis import strategies as st

from dengine_sm import Machine, Rejected, SimpleStateMachine, Survives, Table, command
from dengine_sm.application import Application
from dengine_sm.conformance import Workload
from dengine_sm.conformance._application.suite import machine_workload
from dengine_sm.conformance._checks import beyond_limits, size_checks
from dengine_sm.conformance._harness import budgets
from dengine_sm.conformance._life.steps import Script
from dengine_sm.conformance._search import reach
from dengine_sm.conformance._search.chains import LENGTH
from dengine_sm.conformance._search.first_pass import FirstPass
from dengine_sm.conformance._search.histories import Histories
from dengine_sm.conformance._subject.large_states import growth_of
from dengine_sm.conformance._subject.long_logs import affordable
from dengine_sm.conformance._subject.subject import Subject
from dengine_sm.conformance._subject.tally import Tally
from dengine_sm.conformance._subject.trial import Trial
from dengine_sm.conformance._suite import CHECKS

SPENT = Counter[str]()
"""The microseconds that the machines have claimed, which stand for the processor time."""
EXAMPLES = [b"login s1 ada", b"logout s1 ada"]


class Sessions(SimpleStateMachine):
    """Claims a microsecond for each session in each command, as if it looked for expired ones."""

    def __init__(self):
        self.sessions = {}

    def cost_us(self):
        return len(self.sessions)

    def apply(self, command):
        SPENT["us"] += self.cost_us()
        match command.decode("latin-1").split(" "):
            case ["login", session, user]:
                self.sessions[session] = user
            case ["share", session, parent] if parent in self.sessions:
                self.sessions[session] = parent
            case ["logout", session, _] if session in self.sessions:
                del self.sessions[session]
            case _:
                raise Rejected("not possible")
        return b"%d" % len(self.sessions)

    def query(self, query):
        return json.dumps(self.sessions, sort_keys=True).encode()

    def save(self, path):
        path.write_bytes(self.query(b""))

    def load(self, path):
        self.sessions = json.loads(path.read_bytes())


class AlwaysSlow(Sessions):
    def cost_us(self):
        return 50_000


class Compacts(Sessions):
    def cost_us(self):
        return 10 if (len(self.sessions) + 1) % 280 else 9_000_000


class Follows(Sessions):
    """Follows the chain of a session's owners in a loop; its subclasses do that by recursion."""

    def apply(self, command):
        match command.decode("latin-1").split(" "):
            case ["depth", session] if session in self.sessions:
                return b"%d" % self.depth(session)
        return super().apply(command)

    def above(self, session):
        found = []
        while session in self.sessions and len(found) < len(self.sessions):
            session = self.sessions[session]
            found.append(session)
        return found

    def depth(self, session):
        return len(self.above(session))


class RecursesByName(Follows):
    def depth(self, session):
        return self.length(self.above(session))

    def length(self, owners):
        return getattr(self, "length" if owners else "end")(owners[1:]) + 1

    def end(self, owners):
        return -1


class RecursesInALibrary(Follows):
    def depth(self, session):
        nested = {}
        for owner in self.above(session):
            nested = {owner: nested}
        return len(copy.deepcopy(nested))


class SetsItsLimit(RecursesByName):
    def __init__(self):
        super().__init__()
        sys.setrecursionlimit(1050)


class HasALimit(Sessions):
    def apply(self, command):
        answer = super().apply(command)
        return b"many" if len(self.sessions) > 2000 else answer


class SavesOnePage(Sessions):
    def save(self, path):
        page_size = pow(2, 11)  # the kit would grow the state beyond a constant anyway
        path.write_text(json.dumps(dict(itertools.islice(self.sessions.items(), page_size))))


class Tickets(Machine):
    owners: Table[int, str]

    @command
    def issue(self, owner: str) -> int:
        SPENT["us"] += 10 * len(self.owners)
        return self.owners.add(owner)


@pytest.fixture
def trial_of(tmp_path, monkeypatch):
    """Return a function that makes a trial whose budgets count the claimed time."""
    SPENT.clear()
    monkeypatch.setattr(budgets, "process_time", lambda: SPENT["us"] / 1e6)
    monkeypatch.setattr(budgets, "monotonic", lambda: 0.0)

    def create(cls, examples=EXAMPLES, profile="quick"):
        workload = Workload("sessions", examples, queries=[b"all"])
        trial = Trial(Subject(cls, Survives.NOTHING, workload), profile, tmp_path)
        trial._is_slow = False
        trial.shrinking_steps = 0
        return closing(trial)

    return create


def fails_on_a_chain(trial):
    return any(FirstPass(trial)._failing_chains(Histories(trial, Tally())))


@pytest.mark.parametrize(
    ("cls", "examples", "is_cut"),
    [
        (Sessions, EXAMPLES, True),
        (Sessions, [b"login s1 ada", b"share s2 s1"], False),
        (AlwaysSlow, EXAMPLES, False),
    ],
    ids=["lenient", "real link", "always slow"],
)
def test_only_a_costly_chain_that_promises_little_is_cut(cls, examples, is_cut, trial_of):
    with trial_of(cls, examples) as trial:
        link = next(Histories(trial, Tally()).links())
        built = link.build(trial, LENGTH, link.budget_s)

    assert (len(built.names), built.is_cut) == (600 if is_cut else LENGTH + 1, is_cut)


@pytest.mark.parametrize(
    ("cls", "fails", "length"),
    [
        (Follows, False, 600),
        (RecursesByName, True, LENGTH + 1),
        (RecursesInALibrary, True, LENGTH + 1),
    ],
)
def test_a_cut_hides_no_recursion(cls, fails, length, trial_of):
    limit = sys.getrecursionlimit()

    with trial_of(cls, [b"login s1 ada", b"depth s1"]) as trial:
        assert fails_on_a_chain(trial) == fails

    assert trial.reach["chain"] == length
    assert fails or trial.reach["cut_chain"] == length
    assert sys.getrecursionlimit() == limit


def test_a_cut_hides_no_recursion_under_a_machines_own_limit(trial_of, request):
    request.addfinalizer(partial(sys.setrecursionlimit, sys.getrecursionlimit()))

    with trial_of(SetsItsLimit, [b"login s1 ada", b"depth s1"]) as trial:
        assert fails_on_a_chain(trial)


def test_a_correct_machine_passes_although_it_exceeds_the_lower_limit(trial_of):
    class Deep(RecursesByName):
        def depth(self, session):
            return self.length([session] * 700)

    with trial_of(Deep, [b"login s1 ada", b"depth s1"]) as trial:
        assert not fails_on_a_chain(trial)

    assert trial.reach["chain"] == LENGTH + 1
    assert "cut_chain" not in trial.reach


@pytest.mark.parametrize(
    ("cls", "profile", "length"),
    [
        (Sessions, "quick", 600),
        (Sessions, "standard", 2400),
        (HasALimit, "quick", 2400),
        (AlwaysSlow, "quick", 5000),
        (Compacts, "quick", 5000),
    ],
)
def test_only_a_log_whose_commands_get_slower_is_cut(cls, profile, length, trial_of):
    with trial_of(cls, profile=profile) as trial:
        assert affordable(trial, 5000) == length

    assert trial.reach.get("cut_log") == (length if length < 5000 else None)
    assert trial.reach["entries"] < budgets.FEWEST_ITEMS


def test_a_busy_host_cuts_no_log(trial_of, monkeypatch):
    monkeypatch.setattr(budgets, "monotonic", (turn**3 for turn in itertools.count()).__next__)

    with trial_of(AlwaysSlow) as trial:
        assert affordable(trial, 5000) == 5000


@pytest.mark.slow
def test_the_log_of_a_machine_class_is_cut_too(trial_of, tmp_path):
    commands = st.just(Tickets.issue.to_bytes((), {"owner": "ada"}))
    workload = Workload("tickets", commands, machine_workload(Tickets).reads)
    subject = Subject(partial(Application, Tickets), Survives.NOTHING, workload)

    with closing(Trial(subject, "quick", tmp_path)) as trial:
        assert affordable(trial, 3000) == 300


@pytest.mark.slow
@pytest.mark.parametrize(("clause", "most_s"), [("APPLY-4", 1.5), ("SNAP-1", 1.9), ("SNAP-5", 1)])
def test_a_check_of_linear_commands_keeps_to_its_budget(clause, most_s, trial_of):
    with trial_of(Sessions) as trial:
        CHECKS[clause](None, trial)

    assert "cut_log" in trial.reach
    assert SPENT["us"] / 1e6 < most_s


@pytest.mark.slow
def test_the_reload_of_a_large_state_keeps_to_its_budget(trial_of):
    class Costly(Sessions):
        def cost_us(self):
            return 20 * len(self.sessions)

    with trial_of(Costly) as trial:
        size_checks.renew_a_large_state(trial)

    assert trial.findings == {}
    assert trial.reach["entries"] < 1300


def test_a_real_node_gets_fewer_items(trial_of):
    with trial_of(Sessions) as trial:
        (action,) = Script(trial).many_items(None)

    assert action.words == "the node commits 600 new items"


@pytest.mark.slow
def test_a_mistake_of_size_is_found_despite_linear_commands(trial_of):
    with trial_of(SavesOnePage) as trial:
        size_checks.renew_a_large_state(trial)

    assert [finding.clause for finding in trial.findings.values()] == ["SNAP-2"]


def test_a_growth_beyond_the_limits_names_its_cut(trial_of, monkeypatch):
    monkeypatch.setattr(beyond_limits, "work_s", itertools.count().__next__)

    with trial_of(HasALimit) as trial:
        beyond_limits.grow_beyond_limits(trial, [growth_of(trial)])

    assert trial.findings == {}
    assert 0 < trial.reach["cut_log"] < 4000


def test_the_lines_of_a_pass_name_what_was_cut():
    figures = {"entries": 1800, "chain": 600, "cut_chain": 600, "cut_log": 1200}

    assert reach.lines(figures, "quick", is_command=True)[0] == (
        "reached: logs of up to 1,800 entries, a chain of 600 items; because commands got slow, "
        "a budget cut short a chain at 600 items and a long log at 1,200 commands"
    )


def test_a_read_of_the_entry_copies_nothing_as_on_a_node(tmp_path):
    class Reader(SimpleStateMachine):
        snapshot_format = "reader/3"

        def apply(self, _):
            return f"{self.entry.format} {self.entry is self.entry}".encode()

        query = save = load = apply

    subject = Subject(Reader, Survives.NOTHING, Workload("reader", [b"read"], queries=[b""]))

    with closing(Trial(subject, "quick", tmp_path)) as trial, trial.case(trial.sample(1)) as case:
        (result,) = case.open().apply_all(case.chunks)

    assert result.value == b"reader/3 True"
    assert case.chunks[0].format == ""
