"""The custom state machine of the benchmarks, and a process that calls it."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count
from multiprocessing.connection import Connection as Pipe
from pathlib import Path
from typing import Any

from dengine_sm import (
    AsyncCustomConnection,
    CustomConnection,
    SimpleStateMachine,
    connect,
    connect_async,
)

KEYS, VALUE = 10_000, b"v" * 100
MOST_THREADS = 32
"""More callers are tasks, or for PySyncObj, calls with a callback."""
BATCH = 10_000
"""Stands for one caller of `execute_many`; PySyncObj has so many calls in flight."""
_numbers = count()


def next_key(keys: int) -> bytes:
    return b"k%d" % (next(_numbers) % keys)


def rows_of(keys: int) -> dict[bytes, bytes]:
    return {b"k%d" % number: b"%0100d" % number for number in range(keys)}


class Store(SimpleStateMachine):
    """Sets `key=value`, and answers a key with its value. `=N` fills it with N keys."""

    def __init__(self) -> None:
        self.rows: dict[bytes, bytes] = {}

    def apply(self, command: bytes) -> None:
        key, _, value = command.partition(b"=")
        if key:
            self.rows[key] = value
        else:
            self.rows = rows_of(int(value))

    def query(self, query: bytes) -> bytes:
        return self.rows.get(query, b"")

    def save(self, path: Path) -> None:
        path.write_text(json.dumps({k.decode(): v.decode() for k, v in self.rows.items()}))

    def load(self, path: Path) -> None:
        self.rows = {k.encode(): v.encode() for k, v in json.loads(path.read_text()).items()}


def in_threads(call: Callable[[int], object], callers: int, round_s: float) -> float:
    def work(_: int) -> None:
        while time.perf_counter() < began_s + round_s:
            call(next(numbers))

    numbers, began_s = count(), time.perf_counter()
    with ThreadPoolExecutor(callers) as threads:
        list(threads.map(work, range(callers)))
    return next(numbers) / (time.perf_counter() - began_s)


async def _in_tasks(
    call: Callable[[int], Awaitable[object]], callers: int, round_s: float
) -> float:
    async def work() -> None:
        while time.perf_counter() < began_s + round_s:
            await call(next(numbers))

    numbers, began_s = count(), time.perf_counter()
    await asyncio.gather(*(work() for _ in range(callers)))
    return next(numbers) / (time.perf_counter() - began_s)


def in_one_batch(store: CustomConnection, keys: int, round_s: float) -> float:
    def commands() -> Iterator[bytes]:
        while time.perf_counter() < began_s + round_s:
            yield b"%b=%b" % (next_key(keys), VALUE)

    began_s = time.perf_counter()
    return len(store.execute_many(commands())) / (time.perf_counter() - began_s)


async def _serve(store: AsyncCustomConnection) -> None:
    await store.serve()


def serve_ours(pipe: Pipe, where: str, keys: int, max_staleness_s: float = 0.0) -> None:
    """Answer `(callers, seconds)` with a rate of writes, and `("query", seconds)` with queries.

    The answer to `("cpu", 0)` is the CPU time of this process so far.
    """

    def write(connection: Any, _: int) -> Any:
        return connection.execute(b"%b=%b" % (next_key(keys), VALUE))

    with connect(Store, where, max_staleness_s=max_staleness_s) as store, store.serve():
        store.execute(b"=%d" % keys)
        pipe.send(None)
        while request := pipe.recv():
            callers, round_s = request
            if callers == "query":
                pipe.send(in_threads(lambda _: store.query(b"k7"), 1, round_s))
            elif callers == "cpu":
                pipe.send(time.process_time())
            elif callers == BATCH:
                pipe.send(in_one_batch(store, keys, round_s))
            elif callers <= MOST_THREADS:
                pipe.send(in_threads(partial(write, store), callers, round_s))
            else:
                break
        else:
            return
    # Tasks make all further calls. Beside the first connection, theirs would not run the node.
    awaited = connect_async(Store, where)
    with asyncio.Runner() as runner:
        runner.run(_serve(awaited))
        while request:
            pipe.send(runner.run(_in_tasks(partial(write, awaited), *request)))
            request = pipe.recv()
        runner.run(awaited.close())
