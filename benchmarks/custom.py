"""A custom state machine through `connect`, against PySyncObj and against bare round trips.

    python -m benchmarks custom
    python -m benchmarks.custom [--parts one queries three start] [--keys 10000] [--scratch DIR]

The machine is a dict, and a command sets one of its keys to 100 bytes. Every node has a process of
its own. PySyncObj writes a journal, but does not sync it; a trial before each row selects its best
settings. Needs the `bench` extra, and `etcd` on PATH for the three hosts.

The trial has five settings for batching and polling, and a round lasts 1 s. With 1,000 callers,
ours are tasks, and PySyncObj's are calls with a callback.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import queue
import socket
import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import count
from multiprocessing.connection import Connection as Pipe
from pathlib import Path
from typing import Any

from pysyncobj import SyncObj, SyncObjConf, SyncObjException, replicated

from benchmarks.cluster import start_etcd
from benchmarks.measure import (
    ROUNDS,
    ask,
    command_line,
    compare,
    in_new_process,
    process,
    report,
    spread,
)
from dengine_sm import SimpleStateMachine, connect, connect_async

KEYS, ROUND_S, STATE_MB = 10_000, 1.0, 500
_PARTS = ("one", "queries", "three", "start")
_VALUE = b"v" * 100
_MOST_THREADS = 32
"""More callers are tasks, or for PySyncObj, calls with a callback."""
_SETTINGS = [
    {"appendEntriesUseBatch": is_batched, "appendEntriesPeriod": period_s, "autoTickPeriod": tick_s}
    for is_batched, period_s, tick_s in [
        (False, 0.1, 0.001),
        (False, 0.1, 0.0001),
        (True, 0.001, 0.001),
        (True, 0.001, 0.0001),
        (True, 0.01, 0.005),
    ]
]


class Store(SimpleStateMachine):
    """Sets `key=value`, and answers a key with its value."""

    def __init__(self) -> None:
        self.rows: dict[bytes, bytes] = {}
        self.load_s = 0.0

    def apply(self, command: bytes) -> None:
        key, _, value = command.partition(b"=")
        self.rows[key] = value

    def query(self, query: bytes) -> bytes:
        return self.rows.get(query, b"") if query else b"%f" % self.load_s

    def save(self, path: Path) -> None:
        path.write_text(json.dumps({k.decode(): v.decode() for k, v in self.rows.items()}))

    def load(self, path: Path) -> None:
        began_s = time.thread_time()
        self.rows = {k.encode(): v.encode() for k, v in json.loads(path.read_text()).items()}
        self.load_s = time.thread_time() - began_s


class Peer(SyncObj):
    """The same in PySyncObj."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.rows: dict[bytes, bytes] = {}

    @replicated
    def set(self, key: bytes, value: bytes) -> None:
        self.rows[key] = value


def _in_threads(call: Callable[[int], object], callers: int) -> float:
    def work(_: int) -> None:
        while time.perf_counter() < began_s + ROUND_S:
            call(next(numbers))

    numbers, began_s = count(), time.perf_counter()
    with ThreadPoolExecutor(callers) as threads:
        list(threads.map(work, range(callers)))
    return next(numbers) / (time.perf_counter() - began_s)


async def _in_tasks(call: Callable[[int], Awaitable[object]], callers: int) -> float:
    async def work() -> None:
        while time.perf_counter() < began_s + ROUND_S:
            await call(next(numbers))

    numbers, began_s = count(), time.perf_counter()
    await asyncio.gather(*(work() for _ in range(callers)))
    return next(numbers) / (time.perf_counter() - began_s)


def _with_callbacks(peer: Peer, keys: int, callers: int) -> float:
    def call(number: int) -> None:
        room.acquire()
        peer.set(b"k%d" % (number % keys), _VALUE, callback=done)

    def done(_: object, error: int) -> None:
        if not error:
            next(committed)
        room.release()

    room, numbers, began_s = threading.Semaphore(callers), count(), time.perf_counter()
    committed = count()
    while time.perf_counter() < began_s + ROUND_S:
        call(next(numbers))
    for _ in range(callers):
        room.acquire()
    return next(committed) / (time.perf_counter() - began_s)


def _serve_ours(pipe: Pipe, where: str, keys: int) -> None:
    """Measure the writes of as many callers as the pipe names, or the queries of one."""

    def write(number: int) -> Any:
        return store.execute(b"k%d=%b" % (number % keys, _VALUE))

    with connect(Store, where) as store:
        write(7)
        pipe.send(None)
        while callers := pipe.recv():
            if callers == "query":
                pipe.send(_in_threads(lambda _: store.query(b"k7"), 1))
            else:
                pipe.send(_in_threads(write, callers))


def _serve_tasks(pipe: Pipe, where: str, keys: int) -> None:
    def write(number: int) -> Awaitable[object]:
        return store.execute(b"k%d=%b" % (number % keys, _VALUE))

    store = connect_async(Store, where)
    with asyncio.Runner() as runner:
        runner.run(store.open())
        pipe.send(None)
        while callers := pipe.recv():
            pipe.send(runner.run(_in_tasks(write, callers)))
        runner.run(store.close())


def _serve_peer(
    pipe: Pipe, folder: Path, addresses: Sequence[str], settings: dict[str, Any], keys: int
) -> None:
    def write(number: int) -> None:
        while True:
            with suppress(SyncObjException):  # the leader has changed
                return peer.set(b"k%d" % (number % keys), _VALUE, sync=True)

    folder.mkdir()
    files = {"journalFile": str(folder / "journal"), "fullDumpFile": str(folder / "dump")}
    peer = Peer(addresses[0], addresses[1:], SyncObjConf(**files, **settings))
    pipe.send(None)
    while callers := pipe.recv():
        write(7)  # waits for a leader
        if callers > _MOST_THREADS:
            pipe.send(_with_callbacks(peer, keys, callers))
        else:
            pipe.send(_in_threads(write, callers))
    peer.destroy_synchronous()


def _serve_echo(pipe: Pipe) -> None:
    pipe.send(None)
    while (data := pipe.recv_bytes()) == _VALUE:
        pipe.send_bytes(data)


def _free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return f"127.0.0.1:{probe.getsockname()[1]}"


@contextmanager
def _peers(root: Path, nodes: int, settings: dict[str, Any], keys: int) -> Iterator[list[Pipe]]:
    with ExitStack() as stack:
        addresses, pipes = [_free_address() for _ in range(nodes)], []
        for at in range(nodes):
            own_first, folder = addresses[at:] + addresses[:at], root / f"peer-{time.time_ns()}"
            node = process(root, _serve_peer, folder, own_first, settings, keys)
            pipes.append(stack.enter_context(node))
        yield pipes


def _compare_writes(root: Path, where: str, hosts: int, callers: int, keys: int) -> None:
    """Each host has so many callers."""

    def tried(settings: dict[str, Any]) -> float:
        with _peers(root, hosts, settings, keys) as peers:
            return max(ask(peers, each) for _ in range(2))

    each, serve = [callers] * hosts, _serve_tasks if callers > _MOST_THREADS else _serve_ours
    with _peers(root, hosts, max(_SETTINGS, key=tried), keys) as peers, ExitStack() as stack:
        ours = [
            stack.enter_context(process(root / f"host-{one}", serve, where, keys))
            for one in range(hosts)
        ]
        title = f"custom, {keys} keys: {hosts} x {callers} writers"
        compare(title, partial(ask, ours, each), partial(ask, peers, each), "PySyncObj")


def _compare_processes(root: Path, keys: int) -> None:
    def to_thread(_: int) -> None:
        asked.put(_VALUE)
        answered.get()

    def to_process(_: int) -> None:
        echo.send_bytes(_VALUE)
        echo.recv_bytes()

    asked, answered = queue.SimpleQueue[bytes](), queue.SimpleQueue[bytes]()
    threading.Thread(target=lambda: [*map(answered.put, iter(asked.get, b""))]).start()
    worker, title = (
        partial(process, root, _serve_ours, f"{root}/one", keys),
        f"custom, {keys} keys:",
    )
    with worker() as first, worker() as second, process(root, _serve_echo) as echo:
        writes = partial(ask, [second], [1]), partial(ask, [first], [1])
        compare(f"{title} second writer", *writes, "the first process")
        for name, pipe, trip, other in (
            ("query", first, to_thread, "thread"),
            ("second query", second, to_process, "process"),
        ):
            rates = partial(ask, [pipe], ["query"]), partial(_in_threads, trip, 1)
            compare(f"{title} {name}", *rates, f"a round trip to a {other}")
    asked.put(b"")


def _fill(where: Path, size_mb: int) -> None:
    with (
        connect(Store, where, timeout_s=600) as store,
        ThreadPoolExecutor(_MOST_THREADS) as threads,
    ):
        commands = (b"k%d=%b" % (number, _VALUE * 100) for number in range(size_mb * 100))
        list(threads.map(store.execute, commands))


def _start(where: Path) -> tuple[float, float]:
    """Return the CPU time of a start, and that of `load` in it."""
    with connect(Store, where.with_name("empty")):  # imports all that a start needs
        began_s = time.process_time()
        with connect(Store, where) as store:
            return time.process_time() - began_s, float(store.query(b""))


def _report_start(root: Path, size_mb: int) -> None:
    in_new_process(_fill, where := root / "large", size_mb)
    starts = [in_new_process(_start, where) for _ in range(ROUNDS)]
    cells = {
        "Start": spread([start_s for start_s, _ in starts], " s"),
        "`load`": spread([load_s for _, load_s in starts], " s"),
        "Ratio": spread([start_s / load_s for start_s, load_s in starts]),
    }
    report("start", f"{size_mb} MB", cells)


def run(
    root: Path, parts: Sequence[str] = _PARTS, keys: int = KEYS, size_mb: int = STATE_MB
) -> None:
    """Print every figure."""
    if "one" in parts:
        for callers in (1, _MOST_THREADS, 1000):
            _compare_writes(root, f"{root}/one", 1, callers, keys)
    if "queries" in parts:
        _compare_processes(root, keys)
    if "three" in parts:
        with ExitStack() as stack:
            url = f"etcd://{','.join(start_etcd(stack, root)['endpoints'])}"
            for callers in (1, 10, 333):
                _compare_writes(root, url, 3, callers, keys)
    if "start" in parts:
        _report_start(root, size_mb)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.custom", description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=_PARTS, default=_PARTS)
    parser.add_argument("--keys", type=int, default=KEYS, help="of the dict")
    parser.add_argument("--state-mb", type=int, default=STATE_MB, help="for the start")
    with command_line(parser) as (scratch, options):
        run(scratch, options.parts, options.keys, options.state_mb)
