"""A failure names `save`, a deadline's methods or `BEGIN` exactly if the mistake lies there."""

import re
import sqlite3
import subprocess
import sys
import time
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
from conformance.trials import after
from support.leases import Leases

from dengine_sm import Entry, Rejected, SimpleStateMachine, Survives
from dengine_sm.conformance import Workload
from dengine_sm.conformance._harness.findings import CLAUSES, Finding
from dengine_sm.conformance._search.diagnosis import TESTS, Diagnosis
from dengine_sm.conformance._search.histories import History
from dengine_sm.conformance._search.kept_changes import advice_to_begin
from dengine_sm.conformance._search.lost_attributes import with_lost_attributes
from dengine_sm.conformance._search.methods_at_fault import with_method_at_fault
from dengine_sm.conformance._subject.subject import Subject

pytestmark = pytest.mark.slow

BOTH = ["next_deadline", "on_deadline"]
WITH_APPLY = ["apply", *BOTH]
WITH_RELOAD = ["save", "load", *BOTH]


def at(elapsed_ms, command):
    return Entry(1, 1, elapsed_ms, elapsed_ms, command.encode())


# So many names make it all but certain that two processes order a set of them differently.
TAKES = [at(1, f"take name{number} {100 + number}") for number in range(20)]
STEPS = [*TAKES, at(1, "wrong"), at(105, "take late 9"), None, at(200, "take last 9"), None]


class ExpiresASet(Leases):
    def on_deadline(self):
        held = sorted(self.held.items())  # a reload then leaves the order of the set as it is
        for name in {name for name, due in held if due <= self.entry.elapsed_ms}:
            self.expire(name)


class TakesTheFirstOfASet(Leases):
    def next_deadline(self):
        return next((self.held[name] for name in {*sorted(self.held)}), None)


class AddsAHash(Leases):
    def now_ms(self):
        return super().now_ms() + hash(self.entry.data) % 10**9


class RoundsItsTimes(Leases):
    def load(self, path):
        super().load(path)
        self.held = {name: due_ms + -due_ms % 1000 for name, due_ms in self.held.items()}


class CountsWithoutSaving(Leases):
    _count = 0

    def expire(self, name):
        self._count += 1
        super().expire(name)
        self.expired.append(self._count)


class CachesItsDeadline(Leases):
    _due_ms = None

    def apply(self, command):
        answer = super().apply(command)
        self._due_ms = super().next_deadline()
        return answer

    def next_deadline(self):
        return self._due_ms


class NotesEachQuestion(Leases):
    def next_deadline(self):
        self.expired.append("asked")
        return super().next_deadline()


class ClearsAfterSaving(Leases):
    def save(self, path):
        super().save(path)
        self.expired = []


class ClearsBeforeSaving(Leases):
    def save(self, path):
        self.expired = []
        super().save(path)


class AnswersWithASet(Leases):
    def apply(self, command):
        super().apply(command)
        return " ".join({*self.held}).encode()


class LosesItsLeases(Leases):
    def load(self, path):
        super().load(path)
        self.held = {}


class FailsToExpire(Leases):
    def expire(self, name):
        raise KeyError(name)


class FailsToAnswer(Leases):
    def next_deadline(self):
        return min(self.held.values()) + "ms" if self.held else None


class ReadsTheClock(Leases):
    def expire(self, name):
        super().expire(name)
        time.time()


def subject_of(cls):
    workload = Workload("leases", [b"take a 1"], queries=[b"held", b"expired"])
    return Subject(cls, Survives.NOTHING, workload, partial(subject_of, cls))


@pytest.fixture
def run(tmp_path, fork_server):
    """Return a function that calls `function(trial)` for a class, and returns its result."""

    def run(cls, function):
        results = []
        subject = subject_of(cls)
        after(lambda trial: results.append(function(trial)), subject, tmp_path, server=fork_server)
        return results[0]

    return run


def explained(clause, trial):
    finding = Finding("the state", "one", "another", clause=clause, steps=STEPS)
    return with_method_at_fault(trial, with_lost_attributes(trial, finding))


@pytest.mark.parametrize(
    ("cls", "clause", "cause", "methods"),
    [
        (ExpiresASet, "DET-1", "on_deadline leaves another state", BOTH),
        (TakesTheFirstOfASet, "DET-1", "next_deadline gives another result", WITH_APPLY),
        (AddsAHash, "DET-1", "next_deadline gives another result", WITH_APPLY),
        (
            CountsWithoutSaving,
            "SNAP-2",
            "^self._count differs.*\n.*on_deadline leaves",
            WITH_RELOAD,
        ),
        (CachesItsDeadline, "SNAP-2", "^self._due_ms differs.*\n.*another result", WITH_RELOAD),
        (RoundsItsTimes, "SNAP-2", "^self.held differs.*\n.*another result", WITH_RELOAD),
        (NotesEachQuestion, "APPLY-5", "^next_deadline has changed the state$", BOTH[:1]),
        (ClearsAfterSaving, "SNAP-2", "^save has changed the state$", ["save"]),
        (ClearsBeforeSaving, "SNAP-1", "^save has changed the state$", ["save"]),
        (AnswersWithASet, "DET-1", "^(?!.*deadline)", []),
        (LosesItsLeases, "SNAP-2", "^self.held differs.*$", []),
        (Leases, "SNAP-2", "^$", []),
    ],
)
def test_a_difference_is_traced_to_its_method(run, cls, clause, cause, methods):
    finding = run(cls, partial(explained, clause))

    assert re.search(cause, finding.cause)
    assert re.findall(r"def (\w+)", finding.source) == methods


@pytest.mark.parametrize(
    ("cls", "expected"),
    [
        (FailsToExpire, "on_deadline fails: KeyError"),
        (FailsToAnswer, "next_deadline fails: TypeError"),
        (ReadsTheClock, "in ReadsTheClock.expire, which on_deadline calls"),
    ],
)
def test_a_call_at_a_deadline_names_its_method(run, cls, expected):
    _, finding = run(cls, lambda trial: Diagnosis(trial, History(STEPS), CLAUSES).run([*TESTS]))

    assert expected in f"{finding.what}: {finding.observed}"


class Bank(SimpleStateMachine):
    """Credits an amount, and rejects it afterwards if it is above 5."""

    credit = "WITH due(n) AS (SELECT ?) UPDATE account SET cents = cents + (SELECT n FROM due)"

    def __init__(self):
        self.db = sqlite3.connect(":memory:")
        self.db.executescript("CREATE TABLE account (cents); INSERT INTO account VALUES (0)")

    def apply(self, command):
        if not command.isdigit() or len(command) > 6:
            raise Rejected("expected an amount")
        self.db.execute(self.credit, [int(command)])
        if int(command) > 5:
            raise Rejected("too much")

    def query(self, query):
        return b"%d" % self.db.execute("SELECT cents FROM account").fetchone()

    def save(self, path):
        with closing(sqlite3.connect(path)) as file:
            self.db.backup(file)

    def load(self, path):
        with closing(sqlite3.connect(path)) as file:
            file.backup(self.db)


class Creates(Bank):
    credit = "CREATE TABLE IF NOT EXISTS credits AS SELECT ?"


class Updates(Bank):
    credit = "UPDATE account SET cents = cents + ?"


class Autocommits(Updates):
    def __init__(self):
        super().__init__()
        self.db.isolation_level = None


class Begins(Bank):
    def apply(self, command):
        with self.db:
            self.db.execute("BEGIN")
            super().apply(command)


@pytest.mark.parametrize(
    ("cls", "is_advised"),
    [(Bank, True), (Creates, True), (Autocommits, True), (Updates, False), (Begins, False)],
)
def test_begin_is_advised_if_a_rejection_keeps_a_change_in_sqlite(run, cls, is_advised):
    advice = run(cls, lambda trial: advice_to_begin(trial, [at(1, "7"), None, at(1, "3")]))

    assert ("BEGIN" in advice) == is_advised


@pytest.mark.parametrize(
    ("name", "command", "expected"),
    [
        ("Bank", "3", r"advice +put .* run BEGIN"),
        ("ClearsAfterSaving", "take a 9", "is broken: save has changed the state"),
        ("AddsAHash", "take a 9", "DET-1 is broken: .*next_deadline .* on_deadline"),
    ],
)
def test_the_report_has_the_explanation(name, command, expected):
    examples = "--command", command, "--query", "expired", "--profile", "quick"
    place = f"conformance.search.test_methods_at_fault:{name}"
    words = sys.executable, "-m", "dengine_sm.cli", "conformance", place, *examples

    done = subprocess.run(words, cwd=Path(__file__).parents[2], capture_output=True, text=True)

    assert re.search(expected, done.stdout), done.stdout + done.stderr
