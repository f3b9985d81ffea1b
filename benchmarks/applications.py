"""A shop with orders of about 200 bytes: against other ways to store them, and at large sizes."""

from __future__ import annotations

import asyncio
import json
import multiprocessing
import random
import sqlite3
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import attrs
import psutil

from benchmarks.measure import compare
from dengine_sm import Machine, Node, NodeBuilder, NodeConfig, command, query
from dengine_sm.cli._app import run_async
from dengine_sm.config import NodeSection, StateMachineSection

_ALONE, _TOGETHER, _CALLERS = 2000, 30_000, 256
_SIZES = (("file", 100_000), ("file", 1_000_000), ("rocksdb", 1_000_000), ("rocksdb", 10_000_000))
_NOTES = random.Random(1).randbytes(1 << 16).hex()


@attrs.frozen
class Order:
    email: str
    cents: int
    note: str


class Shop(Machine):
    orders: dict[int, Order]

    @command
    def place(self, order: Order) -> int:
        number = len(self.orders) + 1
        self.orders[number] = order
        return number

    @query
    def find(self, number: int) -> Order:
        return self.orders[number]


def _order(number: int) -> Order:
    start = number * 7919 % (len(_NOTES) - 170)
    return Order(f"customer{number}@example.org", number % 10_000, _NOTES[start : start + 170])


def _node(directory: Path, backend: str) -> Node:
    section = StateMachineSection(backend=backend)
    config = NodeConfig(node=NodeSection(data_dir=directory), state_machine=section)
    return NodeBuilder(config).state_machine(Shop).build()


async def _place(node: Node, orders: Any, callers: int) -> None:
    async def call() -> None:
        for order in orders:
            await node.execute(Shop.place, order)

    await asyncio.gather(*(call() for _ in range(callers)))


def _ours(backend: str, callers: int, directory: Path, orders: list[Order]) -> float:
    async def run() -> float:
        async with _node(directory, backend) as node:
            start = time.perf_counter()
            await _place(node, iter(orders), callers)
            return time.perf_counter() - start

    return run_async(run())


def _timed(place: Callable[[Order], object], orders: list[Order]) -> float:
    start = time.perf_counter()
    for order in orders:
        place(order)
    return time.perf_counter() - start


def _sqlite(directory: Path, orders: list[Order]) -> float:
    with closing(sqlite3.connect(directory / "shop.db", isolation_level=None)) as database:
        database.executescript(
            "PRAGMA journal_mode = wal; PRAGMA synchronous = full;"
            "CREATE TABLE orders (number INTEGER PRIMARY KEY, email TEXT, cents INT, note TEXT)"
        )
        insert = "INSERT INTO orders VALUES (NULL, ?, ?, ?)"
        return _timed(lambda o: database.execute(insert, (o.email, o.cents, o.note)), orders)


def _zodb(directory: Path, orders: list[Order]) -> float:
    import transaction
    import ZODB
    from BTrees.IOBTree import IOBTree
    from BTrees.Length import Length

    with closing(ZODB.DB(str(directory / "shop.fs"))) as database:
        root = database.open().root
        root.orders, root.count = IOBTree(), Length()

        def place(order: Order) -> None:
            root.count.change(1)
            root.orders[root.count()] = order
            transaction.commit()

        return _timed(place, orders)


def _eventsourcing(directory: Path, orders: list[Order]) -> float:
    from benchmarks.sourced import Placed, open_application

    with closing(open_application(directory / "shop.db")) as application:
        return _timed(lambda o: application.save(Placed(o.email, o.cents, o.note)), orders)


def _rate(program: Callable[[Path, list[Order]], float], root: Path, count: int) -> float:
    with tempfile.TemporaryDirectory(dir=root) as directory:
        return count / program(Path(directory), [*map(_order, range(count))])


def _fill(directory: Path, backend: str, count: int) -> dict[str, float]:
    async def run() -> dict[str, float]:
        async with _node(directory, backend) as node:
            start = time.perf_counter()
            await _place(node, map(_order, range(1, count + 1)), _CALLERS)
            return {"orders/s": round(count / (time.perf_counter() - start)), "RSS MB": _rss_mb()}

    return run_async(run())


def _restart(directory: Path, backend: str, count: int) -> dict[str, float]:
    async def run() -> dict[str, float]:
        start, start_cpu = time.perf_counter(), time.process_time()
        async with _node(directory, backend) as node:
            assert await node.query(Shop.find, count) == _order(count)
            return {
                "restart s": round(time.perf_counter() - start, 2),
                "its CPU s": round(time.process_time() - start_cpu, 2),
                "RSS MB after": _rss_mb(),
            }

    return run_async(run())


def _rss_mb() -> int:
    return int(psutil.Process().memory_info().rss) // 10**6


def _in_new_process(function: Callable[..., dict[str, float]], *args: Any) -> dict[str, float]:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(function, *args).result()


def run(directory: Path) -> None:
    """Print every figure; ten million orders take some minutes and 15 GB of disk."""
    peers = [
        ("file", 1, _zodb, "ZODB"),
        ("file", 1, _eventsourcing, "eventsourcing"),
        ("file", _CALLERS, _sqlite, "sqlite3"),
        ("rocksdb", _CALLERS, _sqlite, "sqlite3"),
    ]
    for backend, callers, peer, name in peers:
        if find_spec(name) is None:
            print(f"{name} is not installed: pip install '.[bench]'")
            continue
        ours = partial(_ours, backend, callers)
        compare(
            f"Machine on {backend}, {callers} at a time",
            partial(_rate, ours, directory, _ALONE if callers == 1 else _TOGETHER),
            partial(_rate, peer, directory, _ALONE),
            f"{name}, a synced commit each",
        )
    for backend, count in _SIZES:
        with tempfile.TemporaryDirectory(dir=directory) as data:
            found = _in_new_process(_fill, Path(data), backend, count)
            found |= _in_new_process(_restart, Path(data), backend, count)
        print(f"{count:,} orders on {backend}: {json.dumps(found)}", flush=True)
