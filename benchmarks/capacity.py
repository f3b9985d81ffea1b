"""Three hosts of `peers` hold a large state on RocksDB, and lose no value.

    python -m benchmarks.capacity [--mib 300] [--quota-gib 2] [--scratch DIR]

A host is a keeper and a node of the key-value store, and all hosts share one disk. The values have
64 KiB, and cannot be compressed. Once they are stored, four callers overwrite 1 MiB a second
through these phases:

1. Two snapshots, each until 10 s after it is published.
2. A third snapshot, in whose upload the leader's keeper is killed and started again.
3. One host loses its disk, and joins again. The output has the time of each step of its return.

Then each node has to return every value. Disk and memory are the peaks of any host in the whole
run; memory leaves out mapped files, which the kernel can drop. Allow 35 times the state on disk.
"""

from __future__ import annotations

import argparse
import math
import random
import shutil
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import psutil

from benchmarks.capacity_phases import Phases
from benchmarks.measure import command_line, report
from benchmarks.peers_servers import (
    HOSTS,
    Keepers,
    disk_mib,
    private_mib,
    start_all,
    until_all_vote,
)
from benchmarks.servers import PORT, own
from dengine_sm import ClientError, NodeConfig
from dengine_sm._tools.history.shared_log import on_servers
from dengine_sm.client import BlockingClient
from dengine_sm.plugins._locations.log_urls import with_url

_MIB = 1 << 20
_VALUE_BYTES = 64 << 10
_VALUES_PER_MIB = _MIB // _VALUE_BYTES
_LIMIT_S = 900.0
_CLEANUP_S = 10.0
"""Lets the deletion and the compaction begin, which follow a published snapshot."""
_LOOK_S = 0.2
_CALLERS = 4
_CLI = sys.executable, "-m", "dengine_sm.cli"


def _until(holds: Callable[[], object], what: str) -> None:
    deadline_s = time.monotonic() + _LIMIT_S
    while not holds():
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"gave up waiting for {what}")
        time.sleep(0.5)


@contextmanager
def _repeating(call: Callable[[], None], interval_s: float) -> Iterator[None]:
    """Repeat a call in a thread during a block, and raise its error afterwards."""
    done = threading.Event()

    def repeat() -> None:
        due_s = time.monotonic() + random.uniform(0, interval_s)
        while not done.wait(due_s - time.monotonic()):
            call()
            due_s += interval_s

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(repeat)
        try:
            yield
        finally:
            done.set()
        running.result()


def _address(number: int) -> str:
    return f"127.0.0.1:{PORT + 40 + number}"


def _client(number: int) -> BlockingClient:
    return BlockingClient(_address(number), timeout_s=_LIMIT_S)


class _Hosts:
    """The keepers and the nodes, which end with a stack."""

    def __init__(self, stack: ExitStack, root: Path, quota_gib: int) -> None:
        self._stack = stack
        self._root = root
        self._keepers = Keepers(stack, root, f"&quota_bytes={quota_gib}GiB")
        self._nodes: dict[int, subprocess.Popen[bytes]] = {}
        self.peaks = Counter[str]()

        start_all(self._keepers)
        for number in HOSTS:
            self._start_node(number)

    def _data(self, number: int) -> Path:
        return self._root / f"node-{number}"

    def _start_node(self, number: int) -> None:
        config = self._data(number).with_suffix(".toml")
        config.write_text(
            f"node.data_dir = '{self._data(number)}'\n"
            f"server.listen = '{_address(number)}'\n"
            "state_machine.backend = 'rocksdb'\n"
            f"log.url = '{self._keepers.client_url}'\n"
        )

        with config.with_suffix(".log").open("ab") as log:
            command = [*_CLI, "run", "--config", str(config)]
            node = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log)
        self._nodes[number] = own(self._stack, node)

        if not any(b"ready" in line for line in node.stdout or ()):
            raise RuntimeError(f"a node has ended: {config.with_suffix('.log').read_text()}")

    def measure(self) -> None:
        for number in HOSTS:
            with suppress(psutil.Error, OSError):  # the host is being replaced
                sizes_mib = {
                    "A member's disk": disk_mib(self._keepers.data[number]),
                    "A node's disk": disk_mib(self._data(number)),
                    "A member's memory": private_mib(self._keepers.processes[number].pid),
                    "A node's memory": private_mib(self._nodes[number].pid),
                }
                self.peaks |= Counter({name: round(size) for name, size in sizes_mib.items()})

    def take_snapshot(self) -> None:
        """Return once a new snapshot is published; any node may be the one that uploads it."""

        def is_published() -> bool:
            log.refresh()
            return log.newest is not None and log.newest >= taken.last_included

        config = with_url(NodeConfig(), self._keepers.client_url)
        with on_servers(config, self._root) as log, _client(0) as client:
            taken = client.take_snapshot()
            _until(is_published, "the upload")
        time.sleep(_CLEANUP_S)

    def kill_leader_in_upload(self, after_mib: float) -> None:
        def has_grown() -> bool:
            sizes.append(client.status()["shared_log"].get("size_in_use_bytes", math.inf))
            return min(sizes) + after_mib * _MIB < sizes[-1] < math.inf

        sizes: list[float] = []
        with _client(0) as client, ThreadPoolExecutor(1) as pool:
            taking = pool.submit(self.take_snapshot)
            _until(has_grown, "the upload to begin")

            leader = until_all_vote(self._keepers)
            self._keepers.kill(leader)
            self._keepers.start(leader)
            taking.result()
        until_all_vote(self._keepers)

    def wipe(self, number: int) -> None:
        self._nodes[number].kill()
        self._nodes[number].wait()
        self._keepers.kill(number)
        for directory in (self._data(number), self._keepers.data[number]):
            shutil.rmtree(directory)
            directory.mkdir()

        phases = Phases(self._keepers.data[number], self._data(number))
        with _repeating(phases.look, _LOOK_S):
            _until(lambda: self._keepers.remove(number), "the removal of the member")

            phases.begin("the keeper's join")
            self._keepers.start(number)
            _until(lambda: self._keepers.leader() is not None, "the new member")

            phases.begin("the node's start")
            self._start_node(number)

        phases.look()
        for name, took_s in phases.end().items():
            print(f"  {name}: {took_s:.1f} s")
        print(f"  transfers of etcd's file: {phases.transfers}", flush=True)


class _Values:
    """Writes the values, and knows what each has to be."""

    def __init__(self, client: BlockingClient, count: int) -> None:
        self._client = client
        self._versions = [0] * count
        self._rng = random.Random(1)
        self.times_s: list[float] = []

    def _expected(self, key: int) -> bytes:
        return random.Random(f"{key} {self._versions[key]}").randbytes(_VALUE_BYTES)

    def _write(self, key: int) -> None:
        def is_stored() -> bool:
            try:
                self._client.put(b"%d" % key, self._expected(key))
            except ClientError as exc:
                print(f"a write is repeated: {exc}", flush=True)
                return False
            return True

        self._versions[key] += 1
        began_s = time.monotonic()
        _until(is_stored, "a write")
        self.times_s.append(time.monotonic() - began_s)

    def fill(self) -> None:
        for key in range(len(self._versions)):
            self._write(key)

    def overwrite_one(self, caller: int) -> None:
        self._write(self._rng.randrange(caller, len(self._versions), _CALLERS))

    def verify(self, number: int) -> None:
        with _client(number) as client:
            for first in range(0, len(self._versions), _VALUES_PER_MIB):
                keys = range(first, first + _VALUES_PER_MIB)
                if client.get_many([b"%d" % key for key in keys]) != [*map(self._expected, keys)]:
                    raise AssertionError(f"node {number} has a wrong value in {keys}")


def run(root: Path, mib: int = 300, quota_gib: int = 2) -> None:
    """Print the figures of each phase, and then the row of the manual's table."""

    def phase(title: str, work: Callable[[], None]) -> float:
        values.times_s = []
        began_s = time.monotonic()
        work()

        took_s = time.monotonic() - began_s
        slowest_s = max(values.times_s)
        rate = f"{len(values.times_s) / _VALUES_PER_MIB / took_s:.1f} MiB/s"
        print(f"{title}: {took_s:.0f} s, {rate}, slowest write {slowest_s:.2f} s", flush=True)
        return slowest_s

    with ExitStack() as stack:
        hosts = _Hosts(stack, root.absolute(), quota_gib)
        values = _Values(stack.enter_context(_client(0)), mib * _VALUES_PER_MIB)
        stack.enter_context(_repeating(hosts.measure, 1))
        phase("filling at full speed", values.fill)

        with ExitStack() as callers:
            for caller in range(_CALLERS):
                overwrite = partial(values.overwrite_one, caller)
                callers.enter_context(_repeating(overwrite, _CALLERS / _VALUES_PER_MIB))

            pauses_s = [phase("a snapshot", hosts.take_snapshot) for _ in range(2)]
            phase("an election in an upload", lambda: hosts.kill_leader_in_upload(mib / 2))
            phase("a wiped host", lambda: hosts.wipe(HOSTS[-1]))

        with ThreadPoolExecutor() as pool:
            list(pool.map(values.verify, HOSTS))
        print("every node has returned every value")

    cells = {name: f"{hosts.peaks[name] / 1024:.2f} GiB" for name in sorted(hosts.peaks)}
    pause = {"Slowest write": f"{max(pauses_s):.1f} s"}
    report("capacity", f"{mib:,} MiB", {"Quota": f"{quota_gib} GiB", **cells, **pause})


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.capacity", description=__doc__)
    parser.add_argument("--mib", type=int, default=300, help="of the state")
    parser.add_argument("--quota-gib", type=int, default=2)
    with command_line(parser) as (scratch, asked):
        run(scratch, asked.mib, asked.quota_gib)
