"""Keepers and applications of 0.16.0 run beside those of this tree, while all hosts write."""

import asyncio
import re
from pathlib import Path

import pytest
from dengine_sm_etcd._peers.cluster import Cluster
from dengine_sm_etcd._peers.greeting import Greeting
from dengine_sm_etcd._peers.options import PeersLogOptions, url_options
from dengine_sm_etcd._peers.secret import read_secret
from releases.processes import LAST_RELEASE, Release, unpacked
from support.effort import EFFORT
from support.peers import local_peers
from support.polling import until
from support.programs import Programs

import dengine_sm

pytestmark = pytest.mark.slow

APP = """
import threading, uuid
from concurrent.futures import ThreadPoolExecutor
import dengine_sm
from dengine_sm import Machine, command, query

class App(Machine):
    names: list[str]

    @command
    def add(self, name: str) -> None:
        self.names.append(name)

    @query
    def listed(self) -> list[str]:
        return [*self.names]

acknowledged = []
is_over = threading.Event()

def write(db, pause_s):
    db.serve()
    while not is_over.wait(pause_s):
        name = uuid.uuid4().hex
        db.execute(App.add, name)
        acknowledged.append(name)

def begin(db, pause_s):
    global writer
    writer = ThreadPoolExecutor().submit(write, db, pause_s)

def progress():
    return writer.result() if writer.done() else len(acknowledged)

def end():
    is_over.set()
    writer.result()
    return acknowledged
"""
PAUSE_S = 0.25 if EFFORT == 1 else 0.1
UNSUPERVISED = 2
"""The host whose application starts the keeper. The others run `peers member`."""


class Rollout:
    """Three hosts, each with a keeper and an application that writes."""

    def __init__(self, peers, programs):
        self.applications = {}
        self.acknowledged = []
        self._peers = peers
        self._programs = programs

    def found(self, release):
        done = release.run("-m", "dengine_sm.cli", "peers", "init", self._peers.url(0))
        assert done.returncode == 0, done.stderr

        for number in self._peers.listed:
            if number != UNSUPERVISED:
                self._start_keeper(number, release)
            self._start_application(number, release)
        self._until_healthy()

    def change(self, number, release):
        """Restart a host. A supervised keeper first serves the other release's application."""
        if number != UNSUPERVISED:
            self._peers.stop(number)
            self.assert_never_refused(number)
            self._start_keeper(number, release)
            self._until_healthy()

        self.end_writes(number)
        self.applications[number].stop()
        if number == UNSUPERVISED:
            self._peers.keeper(number).terminate()  # it would linger, and serve the next release
            self._peers.until_status(lambda rows: rows[number]["state"] == "unreachable")

        self._start_application(number, release)
        self._until_healthy()

    def end_writes(self, number):
        names = self.applications[number]("end()")
        assert isinstance(names, list), names
        self.acknowledged += names

    def assert_never_refused(self, number):
        if number == UNSUPERVISED:
            output = Path(self._peers.data(number), "keeper.log").read_text()
        else:
            output = self._peers.output(number)
        assert not re.search("old copy|damaged|peers remove", output), output

    def _start_keeper(self, number, release):
        member = "-m", "dengine_sm.cli", "peers", "member", self._peers.url(number)
        self._peers.spawn(number, *release.python, *member)
        until((self._peers.data(number) / "SUPERVISED").exists)

    def _start_application(self, number, release):
        self._programs.location = self._peers.url(number)
        program = self._programs.start(f"host{number}", APP, "timeout_s=90", python=release.python)
        assert program(f"begin(db, {PAUSE_S})") is None
        self.applications[number] = program

    def _until_healthy(self):
        self._peers.until_voting()
        until_all_write(self.applications.values())


def until_all_write(applications):
    def progress(application):
        count = application("progress()")
        assert isinstance(count, int), count
        return count

    before = {one: progress(one) for one in applications}
    until(lambda: all(progress(one) > before[one] for one in before), "writes", interval_s=0.1)


def greetings(peers):
    async def ask():
        options = PeersLogOptions(**url_options(peers.url()))
        async with Cluster(options, read_secret(peers.secret)) as cluster:
            answers = [await cluster.greet(peers.host(one)) for one in peers.listed]
        return all(isinstance(one, Greeting) for one in answers) and answers

    return until(lambda: asyncio.run(ask()), "the greetings", interval_s=0.3)


def until_counts_are_exchanged(peers):
    """Wait until each keeper knows a higher count of every disk than that disk has now."""
    before = {one.disk_id: one.counts[one.disk_id] for one in greetings(peers)}

    def have_risen():
        known = [one.counts for one in greetings(peers)]
        return all(counts.get(disk, 0) > before[disk] for counts in known for disk in before)

    until(have_risen, interval_s=0.5)


@pytest.mark.timeout(600)
def test_no_write_fails_in_an_upgrade_a_rollback_and_a_second_upgrade(tmp_path):
    old = unpacked(tmp_path, LAST_RELEASE)
    new = Release()
    versions = {old: "0.16.0", new: dengine_sm.__version__}

    with local_peers(tmp_path / "peers") as peers, Programs(tmp_path, peers.url()) as programs:
        rollout = Rollout(peers, programs)
        rollout.found(old)

        # The first order is that of Kubernetes.
        for release, order in (new, [2, 1, 0]), (old, [2, 0, 1]), (new, [1, 2, 0]):
            for number in order:
                rollout.change(number, release)

                assert rollout.applications[number]("dengine_sm.__version__") == versions[release]
            until_counts_are_exchanged(peers)

        for number in peers.listed:
            rollout.end_writes(number)
            rollout.assert_never_refused(number)
        first, *others = [one("db.query(App.listed)") for one in rollout.applications.values()]

    assert sorted(first) == sorted(rollout.acknowledged)
    assert others == [first, first]
