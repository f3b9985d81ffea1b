"""A start after a downtime in which all keys have expired, beside a start in which none has.

    python -m benchmarks.downtime [--keys 10000 100000] [--backends file lmdb] [--shared etcd]

Both starts are of the same data, and each runs in a new process. All times count from the launch
of that process. Its node reads one key, writes another one, counts all keys, and then
lists them. The listing has to wait until the expired keys are deleted.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import tempfile
import time
from collections.abc import Callable, Coroutine, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.measure import command_line, in_new_process, in_turns, report
from dengine_sm import ManualClock, Node, NodeBuilder, NodeConfig
from dengine_sm.config import LogSection, NodeSection, StateMachineSection
from dengine_sm.kv import Put, encode_command

_KEYS = (10_000, 100_000)
_BACKENDS = ("file", "sqlite", "lmdb", "rocksdb")
_ROUNDS = 3
_BATCH = 1000
_TTL_S = 3600


class Store(NamedTuple):
    directory: Path
    backend: str
    log: LogSection
    keys: int


class Times(NamedTuple):
    """The seconds from the launch of a process until each answer."""

    start_s: float
    read_s: float
    write_s: float
    count_s: float
    scan_s: float


def _node(store: Store, now_s: float) -> Node:
    config = NodeConfig(
        NodeSection(data_dir=store.directory),
        state_machine=StateMachineSection(backend=store.backend),
        log=store.log,
    )
    return NodeBuilder(config).clock(ManualClock(int(now_s * 1000))).build()


def _key(number: int) -> bytes:
    return b"session/%08d" % number


async def _fill(store: Store, now_s: float) -> None:
    async with _node(store, now_s) as node:
        for first in range(0, store.keys, _BATCH):
            numbers = range(first, min(first + _BATCH, store.keys))
            puts = [Put(_key(number), b"v" * 100, _TTL_S * 1000) for number in numbers]
            await node.propose_many([*map(encode_command, puts)])
        await node.take_snapshot()


async def _start(store: Store, now_s: float, have_expired: bool, launched_s: float) -> Times:
    async with _node(store, now_s) as node:
        start_s = time.monotonic() - launched_s

        value = await node.read(_key(store.keys - 1))
        read_s = time.monotonic() - launched_s

        await node.propose(encode_command(Put(_key(store.keys - 2), b"new")))
        write_s = time.monotonic() - launched_s

        count = await node.count()
        count_s = time.monotonic() - launched_s

        listed = await node.scan()
        scan_s = time.monotonic() - launched_s

    assert (value is None) == have_expired
    assert count == len(listed.entries) == (1 if have_expired else store.keys)
    return Times(start_s, read_s, write_s, count_s, scan_s)


def _run(step: Callable[..., Coroutine[Any, Any, Any]], *arguments: object) -> Any:
    return asyncio.run(step(*arguments))


def _both_starts(directory: Path, backend: str, keys: int, shared: str) -> tuple[Times, Times]:
    """Fill a store; return the times of a start after a minute, and of one after the TTL."""
    with ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=directory)))
        log = LogSection()
        if shared:
            from benchmarks.servers import start_for_url

            log = LogSection(url=start_for_url(stack, scratch, shared))

        store = Store(scratch / "data", backend, log, keys)
        filled_s = time.time()
        in_new_process(_run, _fill, store, filled_s)

        live = in_new_process(_run, _start, store, filled_s + 60, False, time.monotonic())
        expired = in_new_process(_run, _start, store, filled_s + 2 * _TTL_S, True, time.monotonic())
        return live, expired


def _medians(rounds: Sequence[Times]) -> Times:
    return Times(*map(statistics.median, zip(*rounds, strict=True)))


def run(directory: Path, backend: str, keys: int, shared: str = "", rounds: int = _ROUNDS) -> None:
    """Print the row of one backend and size."""
    [results] = in_turns([partial(_both_starts, directory, backend, keys, shared)], rounds)
    live, expired = map(_medians, zip(*results, strict=True))

    def cell(expired_s: float, live_s: float) -> str:
        return f"{expired_s:.2f} s, ratio {expired_s / live_s:.1f}"

    columns = "Start", "First read", "First write", "Count", "List of all keys"
    cells = dict(zip(columns, map(cell, expired, live), strict=True))
    where = f" on {shared}" if shared else ""
    report("downtime", f"`{backend}`{where}, {keys:,} keys", cells)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.downtime", description=__doc__)
    parser.add_argument("--keys", type=int, nargs="+", default=_KEYS)
    parser.add_argument("--backends", nargs="+", default=_BACKENDS)
    parser.add_argument("--shared", choices=["etcd"], default="", help="use this shared log")
    parser.add_argument("--rounds", type=int, default=_ROUNDS)
    with command_line(parser) as (scratch, asked):
        for name in asked.backends:
            for size in asked.keys:
                run(scratch, name, size, asked.shared, asked.rounds)
