"""Four workers write and query, with kills, pauses, signals, snapshots, purges and `defrag`.

They share one directory, or a log on etcd with two workers in each of two directories.

For a longer run: `DENGINE_SM_EFFORT=50 pytest tests/connect/calls/test_linearizable.py`.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import math
import multiprocessing
import os
import random
import signal
import time
from contextlib import ExitStack, suppress
from functools import partial
from importlib import import_module

import attrs
import pytest
from cluster.linearizability import Operation, first_contradiction
from support.effort import EFFORT
from support.etcd import run_etcd
from support.polling import until
from support.variants import usually

from dengine_sm import ClientError, Machine, NodeConfig, command, connect, query
from dengine_sm.client import BlockingClient
from dengine_sm.config import LogSection, NodeSection, ServerSection, StateMachineSection

ROUNDS = EFFORT


class Registers(Machine):
    values: dict[int, str]

    @command
    def swap(self, key: int, expected: str | None, new: str) -> bool:
        """Fails if it runs twice."""
        if matched := self.values.get(key) == expected:
            self.values[key] = new
        return matched

    @query
    def read(self, key: int) -> str | None:
        return self.values.get(key)


class SignalError(TimeoutError):
    pass


def delay_reading():
    """Let a node lag behind the others, so that a query without a barrier would be stale."""
    store = import_module("dengine_sm_etcd._store").EtcdStore
    read = store.read

    async def read_late(*args):
        if records := await read(*args):  # a pause for each read would lag ever more
            await asyncio.sleep(records[-1].stored_ms / 1000 + 0.03 - time.time())
        return records

    store.read = read_late


def work(directory, data_dir, log, backend, name):
    """Log each call before and after it is made; a kill leaves it unanswered."""

    def interrupt(*_):
        if is_armed:
            raise SignalError

    def note(*fields):
        os.write(history, f"{json.dumps([*fields, time.monotonic()])}\n".encode())

    is_armed, rng = False, random.Random(name)
    signal.signal(signal.SIGUSR1, interrupt)
    if data_dir.name == "lagging":
        delay_reading()
    config = NodeConfig(
        node=NodeSection(data_dir=data_dir),
        log=log,
        state_machine=StateMachineSection(storage=backend),
        server=ServerSection(enabled=False),
    )
    # One worker asks the primary worker, which must not show less than the others have seen.
    registers = connect(Registers, config, local_queries=[False, True, None, None][int(name[0])])
    registers.serve()
    history, seen = os.open(f"{directory}/{name}.history", os.O_WRONLY | os.O_CREAT), {}
    for number in itertools.count():
        key = rng.randrange(2)
        arguments = [key, seen.get(key), f"{name}.{number}"] if rng.random() < 0.3 else [key]
        note("call", arguments)
        with suppress(SignalError):
            try:
                is_armed = True
                if len(arguments) == 1:
                    result = seen[key] = registers.query(Registers.read, key)
                else:
                    result = registers.execute(Registers.swap, *arguments)
            finally:
                is_armed = False
            note("result", result)
        time.sleep(rng.choice([0, 0, 0.005]))


def operations_in(file):
    lines = [json.loads(line) for line in file.read_text().splitlines()]
    for (kind, arguments, began), (after, result, ended) in itertools.pairwise([*lines, [""] * 3]):
        if kind == "call" and len(arguments) > 1:
            key, expected, new = arguments
            swap = Operation("cas", key, began, math.inf, new, expected)
            yield attrs.evolve(swap, returned=ended, matched=result) if after == "result" else swap
        elif (kind, after) == ("call", "result"):
            yield Operation("read", arguments[0], began, ended, result)


@pytest.mark.slow
@pytest.mark.parametrize("backend", usually(["file", "sqlite", "lmdb", "rocksdb"], "sqlite"))
def test_the_history_of_four_workers_is_linearizable(tmp_path, backend):
    log = LogSection(options={"segment_bytes": 8192})
    check_history(tmp_path, [tmp_path / "data"] * 4, log, backend)
    assert not (tmp_path / "data/log" / f"{1:020}.log").exists()


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["file", "sqlite"][:EFFORT])
def test_the_history_of_two_hosts_on_a_shared_log_is_linearizable(tmp_path, backend):
    pytest.importorskip("dengine_sm_etcd")
    with run_etcd(tmp_path / "etcd") as address:
        log = LogSection(engine="etcd", options={"endpoints": [address]})
        check_history(tmp_path, [tmp_path / "a", tmp_path / "lagging"] * 2, log, backend)


def check_history(tmp_path, data_dirs, log, backend):
    """Run a worker in each of four directories, which need not differ."""
    rng, starts = random.Random(backend), itertools.count()
    # Not forked from here: an earlier test may have started the threads of RocksDB.
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["dengine_sm.client", "dengine_sm.server", "pytest"])
    target = import_module("connect.calls.test_linearizable").work

    def start(slot):
        name = f"{slot}-{next(starts)}"
        process = context.Process(
            target=target, args=(tmp_path, data_dirs[slot], log, backend, name)
        )
        process.start()
        stack.callback(process.join)
        stack.callback(process.kill)
        return process, tmp_path / f"{name}.history"

    def has_written(process, file, size):
        assert process.is_alive()
        return file.exists() and file.stat().st_size >= size

    def progress():
        for process, file in workers:
            size = file.stat().st_size if file.exists() else 0
            until(partial(has_written, process, file, size + 1000))

    def is_primary(slot):
        return str(workers[slot][0].pid) in (data_dirs[slot] / "LOCK").read_text()

    def administer(action, slot):
        socket = f"unix:{data_dirs[slot]}/.connect/node"
        # A node that passes over a mark keeps the other one waiting for its snapshot.
        timeout_s = 30 if log.engine == "embedded" else 0.5
        with suppress(ClientError), BlockingClient(socket, timeout_s=timeout_s) as client:
            getattr(client, action)()

    with ExitStack() as stack:
        workers = [start(slot) for slot in range(4)]
        for _ in range(ROUNDS):
            progress()
            for slot, (process, _) in enumerate(workers):
                os.kill(process.pid, signal.SIGSTOP)  # a standby falls behind a purge
                time.sleep(0.05)
                if not is_primary(slot):
                    for action in ("take_snapshot", rng.choice(["defragment", "take_snapshot"])):
                        administer(action, slot)
                os.kill(process.pid, signal.SIGCONT)
            administer("defragment", 0)
            for _ in range(60):
                os.kill(rng.choice(workers)[0].pid, signal.SIGUSR1)
                time.sleep(0.002)
            progress()
            for slot in {*filter(is_primary, range(4)), rng.randrange(4)}:
                workers[slot][0].kill()
                workers[slot] = start(slot)
        progress()

    history = [one for file in tmp_path.glob("*.history") for one in operations_in(file)]
    assert sum(one.kind == "cas" and one.matched for one in history) > 10
    assert first_contradiction(history) is None
