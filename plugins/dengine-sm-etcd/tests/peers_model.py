"""A model of the hosts of `peers`, which follows the real rules and checks their invariants.

A keeper of the model is a generator that pauses between any two effects, so that a fault or another
keeper's step can come there, and every greeting can be out of date.
"""

import itertools
import random
import re
from collections import Counter

import attrs
from dengine_sm_etcd._peers import rules
from dengine_sm_etcd._peers.counts import merged, raised
from dengine_sm_etcd._peers.directory import Record
from dengine_sm_etcd._peers.greeting import Greeting, Silence
from dengine_sm_etcd._peers.rules import Member, Step, Store, View, Wait

SECRET = "fingerprint"
THREE = tuple("abc")
FIVE = tuple("abcde")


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


@attrs.frozen(eq=False)
class Wal:
    member_id: object


@attrs.define
class Disk:
    record: Record | None = None
    wal: Wal | None = None
    counts: dict | None = None
    """None for a missing file, and empty for a damaged one."""
    codes: frozenset = frozenset()
    is_restored: bool = False


@attrs.define
class Memory:
    """What a kill takes from a keeper."""

    record: Record
    counts: dict
    has_member: bool
    running: Wal | None = None
    problem: str = ""


class World:
    def __init__(self, seed, hosts=None, init=SECRET):
        self.random = random.Random(seed)
        hosts = hosts or self.random.choice([THREE, FIVE])
        self.lists = dict.fromkeys(hosts, hosts)
        """The list in the URL of each host that is switched on."""
        self.ids = map(str, itertools.count())
        self.disks = {host: Disk() for host in FIVE}
        self.disks["a"].record = self.new_record("a", init=init)

        self.keepers = {}
        self.memories = {}
        self.cut_off = set()
        self.full = set()

        self.code = None
        self.founders = None
        self.members = {}
        self.voted_with = {}
        self.steps = Counter()

    def new_record(self, host, **changes):
        return Record(host=host, disk_id=next(self.ids), authorities=(SECRET,), **changes)

    def running(self):
        return {host: one.running for host, one in self.memories.items() if one.running}

    def voting(self):
        hosts = sorted(
            host
            for host, wal in self.running().items()
            if self.members.get(host) == Member(wal.member_id, False) and host not in self.cut_off
        )
        return tuple(hosts) if 2 * len(hosts) > len(rules.voters_of(self.members)) else ()

    def greet(self, host):
        memory = self.memories.get(host)
        if memory is None or host in self.cut_off:
            return Silence("down")
        return greeting_of(
            memory.record, self.lists[host], counts=memory.counts, has_member=memory.has_member
        )

    def ask_others(self, host):
        answers = {}
        for other in (one for one in self.lists[host] if one != host):
            answers[other] = Silence("cut") if host in self.cut_off else self.greet(other)
            yield
        return answers

    def store(self, record):
        if record.host in self.full:
            return
        self.disks[record.host].record = self.memories[record.host].record = record

        if record.founders and self.founders is None:
            self.founders = record.founders
            self.members = {host: Member(f"founder {host}", False) for host in record.founders}
        assert record.founders in ({}, self.founders), "a second cluster"

    def read_counts(self, host):
        disk = self.disks[host]
        return {disk.record.disk_id: 0} if disk.counts is None else disk.counts

    def update_counts(self, host, answers, votes):
        memory = self.memories[host]
        own = memory.record.disk_id
        memory.counts = merged(memory.counts, own, answers.values())
        counts = raised(memory.counts, own, answers.values()) if votes else memory.counts
        if host not in self.full and self.disks[host].wal:
            self.disks[host].counts = counts
            yield
            memory.counts = counts

    def keeper(self, host):
        disk = self.disks[host]
        if disk.wal and not disk.record:
            return  # a damaged directory is refused
        disk.record = disk.record or self.new_record(host)
        self.memories[host] = memory = Memory(disk.record, self.read_counts(host), bool(disk.wal))

        while True:
            counts = memory.counts
            others = yield from self.ask_others(host)
            view = View(
                record=memory.record,
                has_wal=bool(disk.wal),
                hosts=self.lists[host],
                etcd_minor=5,
                others=others,
                members=dict(self.members) if self.voting() else None,
                voting=self.voting(),
                counts=counts,
                codes=disk.codes,
            )
            yield
            yield from self.update_counts(host, others, votes=False)
            yield from self.carry_out(rules.decide(view), host)

    def carry_out(self, step, host):
        disk = self.disks[host]
        memory = self.memories[host]
        self.steps[step if isinstance(step, Step) else type(step)] += 1

        match step:
            case Store(changed):
                self.store(changed)
            case Wait(reason):
                memory.has_member = False
                memory.problem = reason
            case Step.REFUSE:
                assert disk.is_restored, "a false alarm"
                memory.has_member = False
                memory.running = None
                self.store(attrs.evolve(memory.record, is_rolled_back=True))
                yield from itertools.repeat(None)
            case _ if host in self.full:
                pass
            case Step.RENEW:
                self.store(memory.record.renewed())
                memory.counts = self.read_counts(host)
                disk.is_restored = False
            case Step.PREPARE:
                memory.has_member = True
                disk.wal = Wal(f"founder {host}")
            case Step.JOIN if self.voting():
                yield from self.join(host)
            case Step.RESUME if disk.wal:
                yield from self.run_member(host)

    def join(self, host):
        earlier = self.members.pop(host, None)
        assert earlier is None or earlier.is_learner, "a keeper has removed a voter"
        yield
        if any(one.is_learner for one in self.members.values()):
            return  # etcd takes one learner at a time

        self.members[host] = learner = Member(next(self.ids), True)
        yield
        self.disks[host].wal = Wal(learner.id)
        yield from self.run_member(host)

    def run_member(self, host):
        disk = self.disks[host]
        memory = self.memories[host]
        memory.has_member = True
        memory.running = wal = disk.wal

        if any(self.disks[one].is_restored for one in self.running()):
            assert [*self.running()] == [host], "an old copy has met another member"
        else:
            assert self.voted_with.setdefault(wal.member_id, wal) is wal, "an inherited vote"

        yield
        while disk.wal is wal:
            yield from self.promote(host, wal)
            answers = yield from self.ask_others(host)
            if rules.is_old_copy(memory.record.disk_id, memory.counts, answers):
                yield from self.carry_out(Step.REFUSE, host)
            yield from self.update_counts(host, answers, votes=host in self.voting())
        memory.running = None

    def promote(self, host, wal):
        is_learner = self.members.get(host) == Member(wal.member_id, True)
        if is_learner and self.voting() and host not in self.full:
            self.store(attrs.evolve(self.memories[host].record, has_run=True))
            yield
            self.members[host] = Member(wal.member_id, False)

    def advance(self, host):
        if next(self.keepers.setdefault(host, self.keeper(host)), "ended"):
            self.kill(host)

    def kill(self, host):
        self.keepers.pop(host, None)
        self.memories.pop(host, None)

    def cut(self, host):
        self.cut_off ^= {host}

    def fill(self, host):
        self.full ^= {host}

    def damage_counts(self, host):
        self.kill(host)
        if self.disks[host].counts:
            self.disks[host].counts = {}

    def lose_wal(self, host):
        self.disks[host].wal = None
        self.disks[host].counts = None

    def lose_record(self, host):
        self.disks[host].record = None

    def wipe(self, host):
        self.kill(host)
        self.disks[host] = Disk()

    def start(self, host, hosts):
        self.kill(host)
        self.lists[host] = hosts

    def switch_off(self, host):
        self.kill(host)
        del self.lists[host]

    def found(self, host):
        """Give `found` the first code that was ever shown, as a script would that keeps it."""
        shown = re.search(r"found URL (\w+)", str([one.problem for one in self.memories.values()]))
        self.code = self.code or (shown and shown[1])
        self.disks[host].codes |= {self.code}

    def remove(self, host):
        """Run `remove` with the URL of the first host, and return its refusal."""
        if not self.voting():
            return "no majority"

        answers = {one: self.greet(one) for one in self.members}
        obstacle = rules.obstacle_to_removal(
            host, hosts=self.lists["a"], members=self.members, voting=self.voting(), answers=answers
        )
        if not obstacle:
            del self.members[host]
            assert self.voting(), "a removal has ended the majority"
        return obstacle

    def run(self, *faults, steps=600):
        rate = self.random.choice([0.02, 0.05, 0.2]) if faults else 0
        for _ in range(steps):
            act = self.random.choice(faults) if self.random.random() < rate else self.advance
            act(self.random.choice([*self.lists]))

    def settle(self, *faults):
        """Run for a while with some faults, and then without any; return the hosts that vote."""
        self.run(*faults, steps=self.random.randrange(200))
        self.cut_off.clear()
        self.full.clear()
        self.run(steps=70 * len(self.lists))
        return self.voting()
