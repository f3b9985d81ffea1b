"""Workers write through kills, snapshots, purges and outages; then their directory is lost."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from itertools import count
from random import Random

import pytest
from support import journal
from support.cli import cli
from support.effort import EFFORT
from support.journal import Journal
from support.polling import until
from support.s3 import S3Server
from tools.history.status import status

from dengine_sm import connect

WORKER = "import sys, support.journal; support.journal.main(*sys.argv[1:])"
STEPS = ("kill", "kill", "snapshot", "purge", "outage", "lose answers", "ship")


class Service:
    """The workers of one directory, and all that they have acknowledged."""

    def __init__(self, stack, random, s3, data, lines):
        self.stack, self.random, self.s3, self.data = stack, random, s3, data
        self.acknowledged = dict(enumerate(lines, 1))
        self.words = (f"{data.name}-{number}" for number in count())
        self.shipped = 0
        self.counts = {}
        """For some positions, the number of a command that was acknowledged before it."""
        self.workers = [self.spawn() for _ in range(2 if lines else 3)]
        self.write()

    def spawn(self):
        worker = subprocess.Popen(
            [sys.executable, "-c", WORKER, self.data, self.s3.url()],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, "PYTHONPATH": os.path.dirname(os.path.dirname(journal.__file__))},
        )
        self.stack.enter_context(worker)
        self.stack.callback(worker.kill)
        return worker

    def write(self, victims=()):
        """Let all workers write at once, and kill some after a few commands."""
        for worker in self.workers:
            words = [next(self.words) for _ in range(self.random.randint(10, 30))]
            print(*words, file=worker.stdin, flush=True)
        for worker in victims:
            self.collect(worker, self.random.randrange(10))
            worker.kill()
        for worker in self.workers:
            self.collect(worker)
        for worker in victims:
            worker.wait()
            self.workers.remove(worker)

    def collect(self, worker, most=100):
        for _ in range(most):
            match worker.stdout.readline().split():
                case [number, word]:
                    assert self.acknowledged.setdefault(int(number), word) == word
                case [pid]:
                    self.primary_pid = int(pid)
                    return
                case []:
                    assert worker.wait() == -9
                    return

    def look(self):
        """Return the backup's status, and remember what it promises."""
        found = status(self.data)
        self.counts[found["last_applied"]["index"]] = max(self.acknowledged)
        self.shipped = max(self.shipped, found["backup"]["shipped_index"] or 0)
        return found["backup"]

    def step(self, name):
        print(name, self.look())
        if name == "kill":
            self.write([one for one in self.workers if one.pid == self.primary_pid])
            self.workers.append(self.spawn())
        elif name == "snapshot":
            cli("backup", self.data.with_suffix(".tar"), "--target", self.data)
        elif name == "outage":
            self.s3.is_down = not self.s3.is_down
        elif name == "lose answers":
            self.s3.answers_to_lose = 2
        elif name == "purge":
            self.s3.is_down, self.s3.answers_to_lose = False, 0  # otherwise it has to be repeated
            until(lambda: not self.look()["error"])
            cli("purge", "--yes", "--target", self.data)
        else:
            self.s3.is_down = False
            self.look()
            goal = max(self.counts)
            until(lambda: self.look() and self.shipped >= goal)
        self.write()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(EFFORT))
def test_a_restore_is_a_prefix_that_reaches_the_shipped_position(seed, tmp_path, monkeypatch):
    random, lines = Random(seed), []
    with S3Server() as s3:
        s3.use(monkeypatch)
        data = tmp_path / "day0"
        for day in (1, 2):
            with ExitStack() as stack:
                service = Service(stack, random, s3, data, lines)
                steps = random.sample(STEPS, len(STEPS) if day == 1 else 3)
                for name in steps if "ship" in steps else ["ship", *steps]:
                    service.step(name)
                service.look()
                service.write([*service.workers])
            with connect(Journal, data, readonly=True) as lost:
                committed = lost.query(Journal.read)
            assert service.acknowledged.items() <= dict(enumerate(committed, 1)).items()
            shutil.rmtree(data)
            s3.is_down, s3.answers_to_lose, data = False, 0, tmp_path / f"day{day}"

            verified = json.loads(cli("verify", "--target", s3.url(), "--json").stdout)
            options = "--target", data, "--take-over", "--json"
            restored = json.loads(cli("restore", s3.url(), *options).stdout)
            with connect(Journal, data, readonly=True) as found:
                lines = found.query(Journal.read)
            with connect(Journal, s3.url(), readonly=True) as found:
                assert found.query(Journal.read) == lines

            assert lines == committed[: len(lines)]
            assert restored["last_applied"] >= verified["last_applied"] >= service.shipped
            promised = [n for index, n in service.counts.items() if index <= service.shipped]
            assert len(lines) >= max(promised)
            cli("verify", "--target", data)
