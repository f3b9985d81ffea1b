"""Wrong clocks and downtime on real servers, beside hosts of the last release."""

import json
import subprocess
import time
from contextlib import ExitStack
from itertools import count

import pytest
from releases.processes import LAST_RELEASE, Release, unpacked
from support.etcd import run_etcd
from support.polling import until
from support.postgres import postgres_dsn  # noqa: F401 - a fixture
from support.variants import usually

pytestmark = pytest.mark.slow

DAY_S = 86_400
HOST = """
import asyncio, json, os, sys, time
kind, url, os.environ["DENGINE_SM_CACHE_DIR"], skew_s = sys.argv[1:]
true_ns = time.time_ns
time.time_ns = lambda: true_ns() + int(skew_s) * 10**9
time.time = lambda: time.time_ns() / 10**9

from datetime import timedelta
from pathlib import Path
from dengine_sm import Machine, NodeBuilder, NodeConfig, command, connect, query
from dengine_sm.config import LogSection, NodeSection
from dengine_sm.kv import Put, encode_command

class Seats(Machine):
    held: set[int]

    @command
    def hold(self, seat: int) -> None:
        self.held.add(seat)
        self.call_at(self.now + timedelta(hours=1), Seats.release, seat)

    @command
    def release(self, seat: int) -> None:
        self.held.discard(seat)

    @query
    def look(self) -> tuple[list[int], float]:
        return sorted(self.held), self.now.timestamp()

def hold_seats():
    with connect(Seats, url) as seats, seats.serve():
        for line in sys.stdin:
            seats.execute(Seats.hold, int(line))
            print(json.dumps(seats.query(Seats.look)), flush=True)

async def put_keys():
    config = NodeConfig(NodeSection(data_dir=Path(sys.argv[3])), log=LogSection(url=url))
    async with NodeBuilder(config).build() as node:
        while line := await asyncio.to_thread(sys.stdin.readline):
            match json.loads(line):
                case [key, ttl_ms]:
                    await node.propose(encode_command(Put(key.encode(), b"", ttl_ms)))
                case "snapshot":
                    await node.take_snapshot()
            keys = [key.decode() for key, _ in (await node.scan()).entries]
            snapshot = node.status().snapshot
            checksum = snapshot and [snapshot.last_included.index, snapshot.checksum.hex()]
            print(json.dumps([keys, checksum]), flush=True)

hold_seats() if kind == "seats" else asyncio.run(put_keys())
"""


class Host:
    def __init__(self, command):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self.process = subprocess.Popen(command, **pipes)

    def ask(self, request):
        print(json.dumps(request), file=self.process.stdin, flush=True)
        return json.loads(self.process.stdout.readline())

    def stop(self):
        self.process.stdin.close()
        assert self.process.wait() == 0


@pytest.fixture
def start(tmp_path):
    numbers = count()

    def start(kind, url, *, is_old=False, skew_s=0):
        release = unpacked(tmp_path, LAST_RELEASE) if is_old else Release()
        directory = tmp_path / f"host-{next(numbers)}"
        host = Host([*release.python, "-c", HOST, kind, url, directory, str(skew_s)])
        stack.enter_context(host.process)
        stack.callback(host.process.kill)
        return host

    with ExitStack() as stack:
        yield start


@pytest.fixture(params=usually(["etcd", "postgres"]))
def url(request, tmp_path):
    if request.param == "postgres":
        yield request.getfixturevalue("postgres_dsn")
        return

    with run_etcd(tmp_path / "etcd") as address:
        yield f"etcd://{address}/seats"


def test_a_wrong_clock_beside_an_old_host_ends_no_hold(url, start):
    old = start("seats", url, is_old=True)
    old.ask(1)

    seats, now_s = start("seats", url, skew_s=DAY_S).ask(2)

    assert seats == [1, 2]
    assert abs(now_s - time.time()) < DAY_S / 2
    assert old.ask(3)[0] == [1, 2, 3]


def test_downtime_counts_for_keys_and_both_releases_keep_equal_snapshots(tmp_path, start):
    with run_etcd(tmp_path / "etcd") as address:
        url = f"etcd://{address}/keys"
        old = start("keys", url, is_old=True)
        old.ask(["old", 3_600_000])
        new = start("keys", url)
        new.ask(["brief", 3_600_000])
        new.ask(["long", 2000 * DAY_S])
        old.stop()
        new.stop()

        # etcd has no clock, so this is a day of downtime.
        new = start("keys", url, skew_s=DAY_S)
        assert new.ask("look")[0] == ["long"]

        old = start("keys", url, is_old=True, skew_s=DAY_S)
        old.ask("look")
        keys, snapshot = old.ask("snapshot")
        assert keys == ["long"]
        until(lambda: new.ask("look") == [keys, snapshot])
