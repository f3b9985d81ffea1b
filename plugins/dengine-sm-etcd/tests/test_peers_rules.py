"""The decision to found, join, resume or wait, in a model of hosts that are killed and wiped.

A keeper of the model is a generator that pauses between any two effects, so that a kill, a wipe or
another keeper's step can come there, and every greeting can be out of date.
"""

import itertools
import os
import random
from collections import Counter

import attrs
import pytest
from dengine_sm_etcd._peers.directory import Record
from dengine_sm_etcd._peers.greeting import Greeting, Silence
from dengine_sm_etcd._peers.rules import Member, Step, Store, View, Wait, decide

SEEDS = range(150 * int(os.environ.get("DENGINE_SM_EFFORT", "1")))
SECRET = "fingerprint"


@attrs.frozen(eq=False)
class Wal:
    member_id: object


def greeting_of(record, hosts, minor=5, **changes):
    return Greeting(
        host=record.host,
        hosts=hosts,
        disk_id=record.disk_id,
        founders=record.founders,
        authorities=record.authorities,
        etcd_version=(3, minor, 30),
        may_found=record.may_found,
        **changes,
    )


class World:
    def __init__(self, seed):
        self.random = random.Random(seed)
        self.hosts = tuple("abcde"[: self.random.choice([3, 5])])
        self.ids = map(str, itertools.count())
        self.records = {"a": self.new_record("a", init=SECRET)}
        self.wals = {}
        self.keepers = {}
        self.told = {}
        self.running = {}
        self.founders = None
        self.members = {}
        self.voted_with = {}
        self.steps = Counter()

    def new_record(self, host, **changes):
        return Record(host=host, disk_id=next(self.ids), authorities=(SECRET,), **changes)

    def voting(self):
        return [
            host
            for host, wal in self.running.items()
            if self.members.get(host) == Member(wal.member_id, False)
        ]

    def has_majority(self):
        return 2 * len(self.voting()) > sum(not one.is_learner for one in self.members.values())

    def store(self, record):
        self.records[record.host] = self.told[record.host] = record
        if record.founders and self.founders is None:
            self.founders = record.founders
            self.members = {host: Member(f"founder {host}", False) for host in self.hosts}
        assert record.founders in ({}, self.founders), "a second cluster"

    def keeper(self, host):
        if host in self.wals and host not in self.records:
            return  # a damaged directory is refused
        self.store(self.records.get(host) or self.new_record(host))
        while True:
            others = {}
            for other in (one for one in self.hosts if one != host):
                told = self.told.get(other)
                others[other] = greeting_of(told, self.hosts) if told else Silence("down")
                yield
            view = View(
                record=self.told[host],
                has_wal=host in self.wals,
                hosts=self.hosts,
                etcd_minor=5,
                others=others,
                counts={},
                members=dict(self.members) if self.has_majority() else None,
            )
            yield
            yield from self.carry_out(decide(view), view.record)

    def carry_out(self, step, record):
        host = record.host
        self.steps[step if isinstance(step, Step) else type(step)] += 1
        match step:
            case Store(changed):
                self.store(changed)
            case Step.RENEW:
                self.store(record.renewed())
            case Step.PREPARE:
                self.wals[host] = Wal(f"founder {host}")
            case Step.JOIN if self.has_majority():
                earlier = self.members.pop(host, None)
                assert earlier is None or earlier.is_learner, "a keeper has removed a voter"
                yield
                self.members[host] = learner = Member(next(self.ids), True)
                yield
                self.wals[host] = Wal(learner.id)
                yield from self.run_member(host)
            case Step.RESUME if host in self.wals:
                yield from self.run_member(host)

    def run_member(self, host):
        self.running[host] = wal = self.wals[host]
        assert self.voted_with.setdefault(wal.member_id, wal) is wal, "an inherited vote"
        yield
        while self.wals.get(host) is wal:
            if self.has_majority() and self.members.get(host) == Member(wal.member_id, True):
                self.store(attrs.evolve(self.told[host], has_run=True))
                yield
                self.members[host] = Member(wal.member_id, False)
            yield
        del self.running[host]

    def advance(self, host):
        if next(self.keepers.setdefault(host, self.keeper(host)), "ended"):
            self.kill(host)

    def kill(self, host):
        for of_the_process in (self.keepers, self.told, self.running):
            of_the_process.pop(host, None)

    def lose_wal(self, host):
        self.wals.pop(host, None)

    def lose_record(self, host):
        self.records.pop(host, None)

    def wipe(self, host):
        self.kill(host)
        self.lose_wal(host)
        self.lose_record(host)

    def remove(self, host):
        is_whole = sum(not one.is_learner for one in self.members.values()) == len(self.hosts)
        if is_whole and self.has_majority() and host not in self.running:
            del self.members[host]

    def run(self, *faults, steps=600):
        rate = self.random.choice([0.02, 0.05, 0.2]) if faults else 0
        for _ in range(steps):
            act = self.random.choice(faults) if self.random.random() < rate else self.advance
            act(self.random.choice(self.hosts))


def test_no_order_of_kills_and_wipes_gives_a_second_cluster_or_an_old_vote():
    steps = Counter()
    for seed in SEEDS:
        world = World(seed)
        world.run(world.kill, world.lose_wal, world.lose_record, world.wipe, *[world.remove] * 3)
        steps += world.steps

    assert min(steps[one] for one in {*Step, Store, Wait} - {Step.REFUSE}) > 20


def test_kills_alone_end_in_one_working_cluster_also_during_a_join():
    for seed in SEEDS[::3]:
        world = World(seed)
        world.run(world.kill, steps=world.random.randrange(200))
        world.run(steps=400)
        assert sorted(world.voting()) == [*world.hosts], seed

        world.wipe("a")
        world.remove("a")
        world.run(world.kill, steps=world.random.randrange(200))
        world.run(steps=400)
        assert sorted(world.voting()) == [*world.hosts], seed


HOSTS = "a", "b", "c"
FOUNDERS = {"a": "old", "b": "b", "c": "c"}
TWO_VOTERS = {"b": Member(2, False), "c": Member(3, False)}


def record_of(host, **changes):
    return Record(host=host, disk_id=host, authorities=(SECRET,), **changes)


def view_of(c=None, has_wal=False, members=None, **own):
    others = {"b": greeting_of(record_of("b"), HOSTS), "c": c or greeting_of(record_of("c"), HOSTS)}
    record = record_of("a", **own)
    return View(
        record=record,
        has_wal=has_wal,
        hosts=HOSTS,
        etcd_minor=5,
        others=others,
        members=members,
        counts={},
    )


def test_one_write_stores_the_founders_and_uses_up_the_init():
    founders = {"a": "a", "b": "b", "c": "c"}

    assert decide(view_of(init=SECRET)) == Store(record_of("a", founders=founders))


def test_learning_of_a_cluster_uses_up_the_init():
    view = view_of(greeting_of(record_of("c", founders=FOUNDERS), HOSTS), init=SECRET)

    assert decide(view) == Store(record_of("a", founders=FOUNDERS))


def test_a_copy_from_before_the_founding_gets_a_new_id():
    told = greeting_of(record_of("c", founders=FOUNDERS | {"a": "a"}), HOSTS)

    assert decide(view_of(told, init=SECRET)) is Step.RENEW


@pytest.mark.parametrize(
    ("reason", "view"),
    [
        ("none may found", view_of()),
        ("none may found", view_of(init="of a secret that was overwritten")),
        ("until c has founded", view_of(greeting_of(record_of("c", init=SECRET), HOSTS))),
        ("waits for c (down)", view_of(Silence("down"), init=SECRET)),
        ("lists differ", view_of(greeting_of(record_of("c"), ("a", "c", "d")), init=SECRET)),
        ("same minor release", view_of(greeting_of(record_of("c"), HOSTS, 6), init=SECRET)),
        ("no majority", view_of(founders=FOUNDERS)),
        ("remove URL a", view_of(founders=FOUNDERS, members=TWO_VOTERS | {"a": Member(1, False)})),
        ("are b,c,d", view_of(founders=FOUNDERS, members=TWO_VOTERS | {"d": Member(4, False)})),
        (
            "bring all hosts to 3.4 first",
            view_of(greeting_of(record_of("c"), HOSTS, 3, has_member=True), True, has_run=True),
        ),
    ],
)
def test_a_host_that_waits_says_why(reason, view):
    assert reason in decide(view).reason
