"""A failure begins with the attribute that a reload has lost, and with no other attribute."""

import json
import pickle
import random
import threading
from dataclasses import dataclass
from itertools import count

import attrs
import pytest

from dengine_sm import BaseStateMachine, SimpleStateMachine, Survives
from dengine_sm.conformance import Workload
from dengine_sm.conformance._checks import trial_installs
from dengine_sm.conformance._checks.queries import change_nothing
from dengine_sm.conformance._harness.findings import Finding
from dengine_sm.conformance._search.lost_attributes import with_lost_attributes
from dengine_sm.conformance._subject.calls import with_four_methods
from dengine_sm.conformance._subject.divergence import replay
from dengine_sm.conformance._subject.subject import Subject, query_reads
from dengine_sm.conformance._subject.trial import Trial
from dengine_sm.contract import ApplyResult, Entry, LogId, Outcome
from dengine_sm.snapshots import checksum_of

TICKS = count()
LOG = [Entry(index, 1, 1, 1, data) for index, data in enumerate([b"3", b"2", b"1", b"4"], 1)]
STEPS = [*LOG[:3], None, LOG[3]]


@attrs.define
class Counted:
    uses: int = 0


@attrs.define
class Meter(Counted):
    unit: str = "calls"


@dataclass
class Guarded:
    meter: Meter
    lock: object


class Ledger:
    """A correct plain class, whose counter, cache, lock and tuple differ after a load."""

    snapshot_format = "ledger/1"

    def __init__(self):
        self.queries = 0
        self._cache = {}
        self._lock = threading.Lock()
        self.limits = (0, 9)
        self.amounts = {}
        self.total = 0.0
        self._last_id = 0
        self.guarded = Guarded(Meter(), threading.Lock())
        self._dice = random.Random(1)

    def apply(self, command):
        self.amounts[int(command)] = int(command) / 10
        self.total += int(command) / 10
        self._last_id += 1
        self.guarded.meter.uses += 1
        return f"{self._last_id} {self._dice.random()}".encode()

    def query(self, query):
        self.queries += 1
        self._cache[self.queries] = query
        if query == b"uses":
            return b"%d" % self.guarded.meter.uses
        return f"{self.amounts} {self.total}".encode()

    def save(self, path):
        state = self.amounts, self.total, self._last_id, self.guarded.meter, self._dice
        path.write_bytes(pickle.dumps(state))

    def load(self, path):
        state = pickle.loads(path.read_bytes())
        self.amounts, self.total, self._last_id, self.guarded.meter, self._dice = state
        self.limits = [0, 9]
        self.spoil()

    def spoil(self):
        pass


class Spoiled(Ledger):
    changes = staticmethod(lambda _: {})

    def spoil(self):
        vars(self).update(self.changes(self))


def trial_of(machine, root, survives=Survives.NOTHING):
    workload = Workload("amounts", [b"1"], queries=[b"all"])
    return Trial(Subject(machine, survives, workload), "quick", root)


def cause_of(trial, finding):
    """Return the text of a failure up to the clause's promise."""
    with pytest.raises(pytest.fail.Exception) as failure, trial.judging(finding.clause):
        trial.keep([with_lost_attributes(trial, finding)])

    head, has_cause, _ = str(failure.value).partition("\n  the clause: ")
    return has_cause and head.removeprefix(f"{finding.clause} is broken: ")


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        (
            lambda _: {"_last_id": 1},
            "self._last_id differs after save and load: it was 3, and is 1",
        ),
        (
            lambda ledger: {"amounts": dict(sorted(ledger.amounts.items()))},
            "self.amounts differs in its order after save and load: "
            "self.amounts.keys()[0] was 3, and is 1",
        ),
        (
            lambda ledger: {"amounts": json.loads(json.dumps(ledger.amounts))},
            "self.amounts differs after save and load: self.amounts.keys()[0] was 3, and is '3'",
        ),
        (
            lambda _: {"total": 0.1 + 0.2 + 0.3},
            "self.total differs after save and load: it was 0.6, and is 0.6000000000000001",
        ),
        (
            lambda _: {"guarded": Guarded(Meter(), threading.Lock())},
            "self.guarded differs after save and load: self.guarded.meter.uses was 3, and is 0",
        ),
        (
            lambda _: {"amounts": {2: 0.2, 1: 0.1}},
            "self.amounts differs after save and load: self.amounts[3] was 0.3, and is absent",
        ),
        (lambda _: {"_dice": random.Random(1)}, "self._dice differs after a reload"),
        (
            lambda _: {"_last_id": 1, "total": 0.0},
            "self.total differs after save and load: it was 0.6, and is 0.0\n"
            "  and self._last_id differs after save and load: it was 3, and is 1",
        ),
    ],
    ids=["private", "order", "type", "rounding", "nested", "missing", "invisible", "two"],
)
def test_a_failure_begins_with_the_lost_attribute_alone(changes, expected, tmp_path, monkeypatch):
    monkeypatch.setattr(Spoiled, "changes", staticmethod(changes))
    trial = trial_of(Spoiled, tmp_path)

    finding, _ = replay(trial, STEPS, query_reads([b"uses"]))

    assert expected == cause_of(trial, attrs.evolve(finding, steps=STEPS))


class NotifiesUnderItsLock(Ledger):
    def __init__(self):
        super().__init__()
        self._changed = threading.Condition(self._lock)

    def apply(self, command):
        with self._lock:
            self._changed.notify_all()
            return super().apply(command)

    def spoil(self):
        self._dice = random.Random(1)


def test_a_replica_keeps_its_own_lock_while_the_cause_is_named(tmp_path):
    trial = trial_of(NotifiesUnderItsLock, tmp_path)

    finding, _ = replay(trial, STEPS, {})

    assert cause_of(trial, finding) == "self._dice differs after a reload"


@pytest.mark.parametrize(
    ("was", "now"),
    [("'it differs in its order now'", "''"), ("'was 0.6, and is 0.6'", "''"), ("2.0", "2")],
)
def test_a_value_that_is_neither_reordered_nor_rounded_gets_no_advice(was, now):
    cause = f"self.last differs after save and load: it was {was}, and is {now}"

    assert Finding("the state", "1", "2", cause=cause).advice == ""


class HasAClock(Ledger):
    def apply(self, command):
        super().apply(command)
        return b"%d" % next(TICKS)


class CannotLoad(Ledger):
    def spoil(self):
        raise ValueError("unreadable")


@pytest.mark.parametrize(
    ("machine", "observed"), [(HasAClock, "entry 4 is applied"), (CannotLoad, "unreadable")]
)
def test_no_attribute_is_blamed_for_a_failure_with_another_cause(machine, observed, tmp_path):
    trial = trial_of(machine, tmp_path)
    finding, _ = replay(trial, STEPS, {})

    assert observed in finding.observed
    assert cause_of(trial, finding) == ""


class TossesACoin(Ledger):
    coin = random.Random()

    def apply(self, command):
        super().apply(command)
        return b"%d" % (self.coin.random() < 0.3)


def test_no_attribute_is_blamed_if_the_replicas_agree_by_chance(tmp_path):
    TossesACoin.coin.seed(1)
    trial = trial_of(TossesACoin, tmp_path)
    finding = Finding("a result", "0", "1", clause="SNAP-2", steps=STEPS)

    causes = {with_lost_attributes(trial, finding).cause for _ in range(8)}

    assert causes == {""}


class LoadsNoFile(Ledger):
    def __init__(self, directory):
        super().__init__()
        self.file = directory / "latest"
        self.file.touch()

    def apply(self, command):
        self.file.write_bytes(command)

    def query(self, query):
        return self.file.read_bytes()


def test_a_path_is_not_blamed_for_the_content_of_its_file(tmp_path):
    trial = trial_of(LoadsNoFile, tmp_path)

    finding, _ = replay(trial, STEPS, {})

    assert cause_of(trial, finding) == ""


def test_a_read_may_have_a_name_that_only_begins_like_a_call(tmp_path):
    name = "get(b'a') and get(b'b')"
    finding = Finding("the state", "1", "2", clause="SNAP-2", steps=STEPS, read=name)

    assert with_lost_attributes(trial_of(Ledger, tmp_path), finding) == finding


def test_a_correct_machine_gets_no_cause(tmp_path):
    trial = trial_of(Ledger, tmp_path)

    assert replay(trial, STEPS, {})[0] is None
    assert cause_of(trial, Finding("a race", "1", "2", clause="SNAP-1", steps=LOG)) == ""


class CountsItsQueries(Ledger):
    def apply(self, command):
        return b"%d" % self.queries


def test_a_failure_and_its_report_name_the_four_methods(tmp_path):
    trial = trial_of(CountsItsQueries, tmp_path)
    trial.attempt(change_nothing, [[(b"1", 0)]])

    with pytest.raises(pytest.fail.Exception) as failure, trial.judging("READ-5"):
        pass

    for text in str(failure.value), json.dumps(dict(trial.properties)["findings"]):
        assert "query(each query)" in text
        assert "handle_query" not in text


def test_the_texts_of_the_author_are_not_renamed():
    quotes = [
        "apply(b'timer start()')",
        "another machine: apply(stop())",
        "without the rejected reset(), the replicas agree",
    ]
    finding = Finding(
        "the state, compared at its last_applied()",
        "handle_query(b'a reset()') = b'do start()'",
        "ValueError: call start() first",
        history=[*quotes, "the read begins at last_applied() 3", "handle_query(b'a stop()')"],
        cause="self.last differs after save and load: it was 'a stop()', and is ''",
    )

    assert with_four_methods(finding) == attrs.evolve(
        finding,
        what="the state, compared after the same entries",
        expected="query(b'a reset()') = b'do start()'",
        history=[*quotes, "the read begins after entry 3", "query(b'a stop()')"],
    )


class HidesItsCount(SimpleStateMachine):
    has_reproducible_snapshots = True
    count = 0

    def apply(self, command):
        self.count += 1

    def query(self, query):
        return b""

    def save(self, path):
        path.write_text(str(self.count))

    def load(self, path):
        self.count = 0


def test_unequal_snapshots_name_an_attribute_that_no_answer_shows(tmp_path):
    finding = Finding("checksum of a snapshot", "1", "2", clause="SNAP-3", steps=LOG)

    cause = cause_of(trial_of(HidesItsCount, tmp_path), finding)

    assert cause == "self.count differs after save and load: it was 1, and is 0"


def test_a_snapshot_that_a_node_discards_begins_with_the_loss_and_not_the_remedy(tmp_path):
    trial = trial_of(HidesItsCount, tmp_path)

    (finding,) = trial_installs._findings_after(trial, LOG)

    assert finding.cause == "self.count has changed, but loads as in the empty state"


class FlushesNoCount(BaseStateMachine):
    """Stores its count when it stops, but not at a flush, and loads none from a snapshot."""

    def __init__(self, directory):
        self.file = directory / "state"
        self.count = 0
        self.last = LogId.ZERO

    def start(self):
        if self.file.exists():
            self.last, self.count = pickle.loads(self.file.read_bytes())

    def stop(self):
        self.file.write_bytes(pickle.dumps((self.last, self.count)))

    def flush(self):
        self.file.write_bytes(pickle.dumps((self.last, 0)))

    async def apply_chunk(self, chunk):
        self.count += len(chunk)
        self.last = chunk[-1].log_id
        return [ApplyResult(entry.index, Outcome.APPLIED) for entry in chunk]

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        return checksum_of(new_snapshot_dir)

    async def apply_snapshot_from_file(self, metadata, snapshot_path):
        self.last = metadata.last_included

    def handle_query(self, query):
        return b"%d" % self.count

    def last_applied(self):
        return self.last

    def is_running(self):
        return True

    def get(self, key):
        return None

    def len(self):
        return 0


@pytest.mark.parametrize(
    ("clause", "event"),
    [("CRASH-2", "a kill"), ("SNAP-2", "generate_snapshot_data and apply_snapshot_from_file")],
)
def test_a_whole_machine_is_told_the_event_in_its_own_terms(clause, event, tmp_path):
    trial = trial_of(FlushesNoCount, tmp_path, Survives.KILL)

    cause = cause_of(trial, Finding("the state", "1", "0", clause=clause, steps=LOG))

    assert cause == f"self.count differs after {event}: it was 1, and is 0"
