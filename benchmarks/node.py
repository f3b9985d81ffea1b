"""A node on the default backend, against bare programs and PySyncObj."""

from __future__ import annotations

import asyncio
import importlib.util
import os
import shutil
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

from benchmarks.measure import compare
from dengine_sm import Node, NodeBuilder, NodeConfig
from dengine_sm.cli._app import run_async
from dengine_sm.config import NodeSection
from dengine_sm.kv import Put, encode_command

PROPOSERS = 256
COUNT = 50_000
COMMANDS = [encode_command(Put(b"key-%06d" % (i % 10_000), b"v" * 256)) for i in range(COUNT)]

Propose = Callable[[bytes], Awaitable[Any]]


async def propose_from_many(propose: Propose) -> None:
    """Propose all commands from 256 tasks, each waiting for its own result."""
    waiting = iter(COMMANDS)

    async def work() -> None:
        for command in waiting:
            await propose(command)

    await asyncio.gather(*(work() for _ in range(PROPOSERS)))


def with_node(directory: Path, work: Callable[[Node], Awaitable[int]]) -> float:
    """Run work on a fresh node; return how many of its operations were done per second."""

    async def run() -> float:
        config = NodeConfig(node=NodeSection(data_dir=directory / "node"))
        async with NodeBuilder(config).build() as node:
            start = time.perf_counter()
            count = await work(node)
            return count / (time.perf_counter() - start)

    try:
        return run_async(run())
    finally:
        shutil.rmtree(directory / "node")


class BareLog:
    """The least that keeps the promise: group commit into one file, and a dict."""

    def __init__(self, path: Path) -> None:
        self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND)
        self._waiting: list[tuple[bytes, asyncio.Future[None]]] = []
        self._state: dict[bytes, bytes] = {}
        self._writer: asyncio.Task[None] | None = None

    async def propose(self, command: bytes) -> None:
        """Write, sync and apply a command."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append((command, future))
        if self._writer is None:
            self._writer = asyncio.create_task(self._write())
        await future

    async def _write(self) -> None:
        while self._waiting:
            batch, self._waiting = self._waiting, []
            await asyncio.to_thread(self._sync, b"".join(command for command, _ in batch))
            for command, future in batch:
                self._state[command[3:13]] = command[16:-1]
                future.set_result(None)
        self._writer = None

    def _sync(self, data: bytes) -> None:
        os.write(self._fd, data)
        os.fdatasync(self._fd)


def bare_log(directory: Path) -> float:
    """Propose from 256 tasks to a `BareLog`."""

    async def run() -> float:
        log = BareLog(directory / "bare")
        start = time.perf_counter()
        await propose_from_many(log.propose)
        return COUNT / (time.perf_counter() - start)

    return run_async(run())


def append_and_sync(directory: Path, commands: Sequence[bytes]) -> float:
    """Append commands to a file, each with a sync of its own."""
    fd = os.open(directory / "bare", os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND)
    start = time.perf_counter()
    for command in commands:
        os.write(fd, command)
        os.fdatasync(fd)
    duration_s = time.perf_counter() - start
    os.close(fd)
    return len(commands) / duration_s


def pysyncobj() -> float:
    """Propose to PySyncObj, one node, in memory, with all commands in flight at once."""
    import pysyncobj

    class Store(pysyncobj.SyncObj):  # type: ignore[misc]  # no types
        def __init__(self) -> None:
            super().__init__("127.0.0.1:0", [], pysyncobj.SyncObjConf(commandsQueueSize=COUNT))
            self.state: dict[bytes, bytes] = {}
            self.done = 0

        @pysyncobj.replicated  # type: ignore[untyped-decorator]  # no types
        def put(self, key: bytes, value: bytes) -> None:
            self.state[key] = value
            self.done += 1

    store = Store()
    while not store.isReady():
        time.sleep(0.01)
    count = COUNT // 10
    start = time.perf_counter()
    for number in range(count):
        store.put(b"key-%06d" % number, b"v" * 256)
    while store.done < count:
        time.sleep(0.001)
    rate = count / (time.perf_counter() - start)
    store.destroy()
    return rate


def run(directory: Path) -> None:
    """Print every figure."""

    async def from_many(node: Node) -> int:
        await propose_from_many(node.propose)
        return COUNT

    async def one_by_one(node: Node) -> int:
        for command in COMMANDS[:1000]:
            await node.propose(command)
        return 1000

    async def in_bulk(node: Node) -> int:
        await node.propose_many(COMMANDS)
        return COUNT

    def ours(work: Callable[[Node], Awaitable[int]]) -> float:
        return with_node(directory, work)

    compare(
        "propose, one at a time",
        lambda: ours(one_by_one),
        lambda: append_and_sync(directory, COMMANDS[:1000]),
        "append and fdatasync",
    )
    compare(
        f"propose, {PROPOSERS} at a time",
        lambda: ours(from_many),
        lambda: bare_log(directory),
        "bare group commit and a dict",
    )
    compare(
        "propose_many, in bulk",
        lambda: ours(in_bulk),
        lambda: ours(from_many),
        f"propose, {PROPOSERS} at a time",
    )
    if importlib.util.find_spec("pysyncobj"):
        compare(
            f"propose, {PROPOSERS} at a time, synced",
            lambda: ours(from_many),
            pysyncobj,
            "PySyncObj, one node, not synced",
        )
    else:
        print("PySyncObj is not installed; skipped")
