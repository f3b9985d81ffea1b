"""`execute_many` against single calls, against `Client.apply`, and beside slow callers.

    python -m benchmarks batches

Both machines set one of 10,000 keys, so their state does not grow.
"""

from __future__ import annotations

import asyncio
import itertools
import socket
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from multiprocessing.connection import Connection as Pipe
from pathlib import Path
from typing import Any

from benchmarks.custom_machine import KEYS, VALUE, Store
from benchmarks.measure import compare, in_turns, process, report, spread
from dengine_sm import Machine, NodeConfig, command, connect
from dengine_sm.client import Client
from dengine_sm.config import NodeSection, ServerSection

_SINGLE_CALLS = 500
_CLIENT_BATCH = 100
_SERVER_ROUNDS = 3
_SLOW_CALLERS = 3
_SLOW_CALLS = 45


class Stock(Machine):
    counts: dict[str, int]

    @command
    def put(self, item: str, count: int) -> None:
        self.counts[item] = count


class SlowStore(Store):
    """Also takes `sleep SECONDS`, and answers that with the number of other commands so far."""

    def __init__(self) -> None:
        super().__init__()
        self._count = 0

    def apply(self, command: bytes) -> Any:
        if command.startswith(b"sleep "):
            time.sleep(float(command.removeprefix(b"sleep ")))
            return b"%d" % self._count
        self._count += 1
        return super().apply(command)


def _commands(count: int) -> Iterator[bytes]:
    return (b"k%d=%b" % (number % KEYS, VALUE) for number in range(count))


def _rows(count: int) -> Iterator[tuple[str, int]]:
    return ((f"item {number % KEYS}", time.monotonic_ns()) for number in range(count))


def _singly(connection: Any, machine: type, count: int) -> object:
    if machine is Store:
        return [connection.execute(one) for one in _commands(count)]
    return [connection.execute(Stock.put, *row) for row in _rows(count)]


def _together(connection: Any, machine: type, count: int) -> object:
    if machine is Store:
        return connection.execute_many(_commands(count))
    return connection.execute_many(Stock.put, _rows(count))


def _rate(send: Callable[[int], object], count: int) -> float:
    began_s = time.perf_counter()
    send(count)
    return count / (time.perf_counter() - began_s)


def _serve(pipe: Pipe, machine: Any, data: Path, address: str) -> None:
    config = NodeConfig(node=NodeSection(data_dir=data), server=ServerSection(listen=address))
    with connect(machine, config) as connection, connection.serve():
        pipe.send("ready")
        pipe.recv()


def _many_cpu_s(machine: Any, address: str, count: int) -> float:
    with connect(machine, address) as connection:
        _together(connection, machine, 10)

        began_s = time.process_time()
        _together(connection, machine, count)
        return time.process_time() - began_s


def _client_cpu_s(machine: Any, address: str, count: int) -> float:
    commands = _commands(count)
    if machine is Stock:
        commands = (Stock.put.to_bytes(row, {}) for row in _rows(count))

    async def send() -> float:
        async with Client(address) as client:
            await client.status()

            began_s = time.process_time()
            while batch := [*itertools.islice(commands, _CLIENT_BATCH)]:
                await client.apply(batch)
            return time.process_time() - began_s

    return asyncio.run(send())


def _to_a_server(root: Path, machine: Any) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"

    data = root / f"served {machine.__name__}"
    with process(root / "cache", _serve, machine, data, address):
        for count in 2_000, 20_000:
            programs = [
                partial(cpu_s, machine, address, count) for cpu_s in (_many_cpu_s, _client_cpu_s)
            ]
            many_s, client_s = in_turns(programs, _SERVER_ROUNDS)
            ratios = [ours / other for ours, other in zip(many_s, client_s, strict=True)]
            cells = {
                "CPU time of a command": f"{statistics.median(many_s) / count * 1e6:.1f} µs",
                "times that of Client.apply": spread(ratios),
            }
            report("server_batches", f"{machine.__name__}, {count:,} commands", cells)


def _beside_slow_callers(root: Path, slow_s: float) -> None:
    def call_slowly() -> tuple[list[int], float]:
        """Return the answers to slow commands, and how long all of them have taken."""
        began_s = time.perf_counter()
        with ThreadPoolExecutor(_SLOW_CALLERS) as callers:
            answers = [*callers.map(store.execute, [b"sleep %f" % slow_s] * _SLOW_CALLS)]
        return sorted(map(int, answers)), time.perf_counter() - began_s

    store: Any = connect(SlowStore, root / f"slow {slow_s}")
    with store, store.serve(), ThreadPoolExecutor(1) as importer:
        _, alone_s = call_slowly()

        is_over = threading.Event()
        commands = itertools.takewhile(lambda _: not is_over.is_set(), _commands(10**9))
        importing = importer.submit(store.execute_many, commands)
        try:
            while int(store.execute(b"sleep 0")) < 5_000 and not importing.done():
                time.sleep(0.01)
            counts, beside_s = call_slowly()
        finally:
            is_over.set()
        importing.result()

    later_counts = counts[_SLOW_CALLS // 3 :]  # the import has adapted by then
    imported = (later_counts[-1] - later_counts[0]) / (len(later_counts) - 1)
    cells = {
        "imported for each slow command": f"{imported:.0f}",
        "times the slow callers' time alone": f"{beside_s / alone_s:.2f}",
    }
    report("slow_callers", f"commands of {slow_s * 1000:.0f} ms", cells)


def run(root: Path) -> None:
    """Print every figure."""
    counts: dict[Any, int] = {Store: 30_000, Stock: 5_000}
    for machine, count in counts.items():
        with connect(machine, root / machine.__name__) as connection, connection.serve():
            together = partial(_rate, partial(_together, connection, machine), count)
            singly = partial(_rate, partial(_singly, connection, machine), _SINGLE_CALLS)
            compare(f"a batch, {machine.__name__}", together, singly, "single calls")

    for machine in counts:
        _to_a_server(root, machine)
    for slow_s in 0.03, 0.3:
        _beside_slow_callers(root, slow_s)
