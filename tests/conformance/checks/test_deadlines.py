"""The kit on classes with `on_deadline`: broken ones, and their correct twins."""

import re
from functools import partial

import pytest
from conformance.plugins.custom import Bank
from conformance.trials import after
from support.leases import AddsExpiry, Everlasting, Leases, OnWallClock, Stuck

from dengine_sm import Rejected, Survives
from dengine_sm.conformance import Workload
from dengine_sm.conformance._checks import hash_seeds
from dengine_sm.conformance._checks.deadlines import check_deadlines
from dengine_sm.conformance._checks.upgrades import check_readable_formats
from dengine_sm.conformance._subject.subject import Subject

pytestmark = pytest.mark.slow

EXAMPLES = [b"take a 777", b"take b 777", b"take c 50000"]


class MissesTheExactTime(Leases):
    def on_deadline(self):
        for name, due_ms in sorted(self.held.items()):
            if due_ms < self.entry.elapsed_ms:
                self.expire(name)


class ExpiresOnlyOne(Leases):
    def on_deadline(self):
        self.expire(min(self.held, key=lambda name: (self.held[name], name)))


class CachesItsDeadline(Leases):
    _due_ms = None

    def apply(self, command):
        answer = super().apply(command)
        self._due_ms = super().next_deadline()
        return answer

    def on_deadline(self):
        super().on_deadline()
        self._due_ms = super().next_deadline()

    def next_deadline(self):
        return self._due_ms


class RestoresItsCache(CachesItsDeadline):
    def load(self, path):
        super().load(path)
        self._due_ms = Leases.next_deadline(self)


class TakesItsDeadline(RestoresItsCache):
    def next_deadline(self):
        due_ms, self._due_ms = self._due_ms, None
        return due_ms


class ForgetsItsExpiries(Leases):
    def load(self, path):
        super().load(path)
        self.expired = []


class InSeconds(Leases):
    def next_deadline(self):
        return (due_ms := super().next_deadline()) and due_ms / 1000


class RejectsAtADeadline(Leases):
    def expire(self, name):
        raise Rejected("too late")


class WakesWithAJitter(Leases):
    def next_deadline(self):
        return min((due + hash(name) % 10**9 for name, due in self.held.items()), default=None)


class StoresAJitter(Leases):
    def now_ms(self):
        return super().now_ms() + hash(self.entry.data) % 10**9


class BankWithADeadline(Bank):
    def next_deadline(self):
        return 5


class BankWithAJitter(Bank):
    def next_deadline(self):
        return hash("bank") % 10**9


class ExpiresBeforeTheSwitch(Leases):
    snapshot_format = "leases/2"
    readable_formats = same_commands_as = ("leases/1",)


def subject_of(cls, examples=EXAMPLES, earlier=()):
    workload = Workload("leases", examples, queries=[b"held", b"expired"])
    load = partial(subject_of, cls, examples, earlier)
    return Subject(cls, Survives.NOTHING, workload, load, earlier)


def quickly(check):
    def part(trial):
        trial.shrinking_steps = 0
        trial._is_slow = True
        check(trial)

    return part


@pytest.mark.parametrize(
    ("cls", "expected"),
    [
        (Stuck, "leaves the deadline due"),
        (MissesTheExactTime, "leaves the deadline due"),
        (ExpiresOnlyOne, "leaves the deadline due"),
        (OnWallClock, "returns a wall-clock time"),
        (CachesItsDeadline, "installed a snapshot.*next_deadline"),
        (TakesItsDeadline, "when it is called again"),
        (ForgetsItsExpiries, "installed a snapshot.*expired"),
        (InSeconds, "leaves the deadline due"),
        (RejectsAtADeadline, "on_deadline: raised Rejected"),
    ],
)
def test_a_mistake_is_named(tmp_path, cls, expected):
    (finding, *_), _ = after(quickly(check_deadlines), subject_of(cls), tmp_path)

    assert re.search(expected, f"{finding.what} {finding.observed}", re.DOTALL)


@pytest.mark.parametrize("cls", [Leases, RestoresItsCache])
def test_a_correct_twin_passes(tmp_path, cls):
    assert after(quickly(check_deadlines), subject_of(cls), tmp_path) == ([], [])


def bank_subject_of(cls):
    return Subject(cls, cls.survives, cls.workload, partial(bank_subject_of, cls))


@pytest.mark.parametrize(
    ("subject", "is_broken"),
    [
        (subject_of(WakesWithAJitter), True),
        (subject_of(StoresAJitter), True),
        (subject_of(Leases), False),
        (bank_subject_of(BankWithAJitter), True),
        (bank_subject_of(BankWithADeadline), False),
    ],
)
def test_a_deadline_must_not_depend_on_the_hash_seed(tmp_path, fork_server, subject, is_broken):
    # The lease ends within the chunk, so no answer differs, nor does the deadline at its end.
    chunks = [[(b"take a 777", 0), (b"", 2 * 10**9)]]

    def compare(trial):
        trial.attempt(partial(hash_seeds.compare, 1), chunks)

    findings, _ = after(quickly(compare), subject, tmp_path, server=fork_server)

    assert [one.what.startswith("next_deadline() in a") for one in findings] == [True] * is_broken


def test_a_delay_of_decades_is_no_wall_clock_time(tmp_path):
    subject = subject_of(Leases, [b"take a 1700000000000"])

    findings, _ = after(quickly(check_deadlines), subject, tmp_path)

    assert findings == []


def test_a_workload_without_deadlines_leaves_on_deadline_untested(tmp_path):
    subject = subject_of(Leases, [b"other"])

    assert after(quickly(check_deadlines), subject, tmp_path) == ([], ["on_deadline"])


@pytest.mark.parametrize("cls", [AddsExpiry, ExpiresBeforeTheSwitch])
def test_an_added_deadline_has_to_wait_for_the_switch(tmp_path, fork_server, cls):
    subject = subject_of(cls, [b"take a 9000000000"], [Everlasting])

    findings, _ = after(quickly(check_readable_formats), subject, tmp_path, server=fork_server)

    assert ["same_commands_as" in one.what for one in findings] == [True] * (cls is not AddsExpiry)
