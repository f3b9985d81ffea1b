"""The steps of `benchmarks.large_state`. Each runs in a process of its own, and prints its cost."""

from __future__ import annotations

import asyncio
import json
import os
import runpy
import shutil
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from random import Random

from dengine_sm import Machine, Node, NodeBuilder, NodeConfig, Table, command, query, table
from dengine_sm.config import LogSection, NodeSection, StateMachineSection
from dengine_sm.kv import Put, encode_command

MIB = 1 << 20
CHURN_ROUNDS = 4
_OWNERS = 1000
_NOISE_BYTES = 16 * MIB
_NUMBER_BYTES = 8


@dataclass
class Item:
    owner: int
    value: bytes


class Store(Machine):
    items: Table[int, Item] = table(indexes=["owner"])

    @command
    def put(self, items: dict[int, Item]) -> None:
        for number, item in items.items():
            self.items[number] = item

    @query
    def read(self, numbers: list[int]) -> list[Item]:
        return [self.items[number] for number in numbers]

    @query
    def owned_by(self, owner: int) -> list[int]:
        return list(self.items.index("owner").find(owner).keys())

    @query
    def size(self) -> int:
        return len(self.items)


@dataclass(frozen=True)
class Case:
    """A node, and the rows that it holds. A row has a number, and each overwrite a new version."""

    root: str
    backend: str
    machine: str
    rows: int
    value_bytes: int
    log_url: str = ""
    pauses: bool = False
    """Whether the writes wait while a snapshot is written, as if they were slow beside it."""

    @property
    def data(self) -> Path:
        return Path(self.root, "data")

    @property
    def archive(self) -> Path:
        return Path(self.root, "backup.tar")

    def node(self) -> Node:
        config = NodeConfig(
            node=NodeSection(data_dir=self.data),
            state_machine=StateMachineSection(backend=self.backend),
            log=LogSection(url=self.log_url),
        )
        builder = NodeBuilder(config)
        return (builder if self.machine == "kv" else builder.state_machine(Store)).build()

    def item(self, number: int, version: int) -> Item:
        """Return a row, whose value begins with its number and does not compress."""
        start = (number * 7919 + version * 104_729) * 1031 % _NOISE_BYTES
        noise = _noise(self.value_bytes)[start : start + self.value_bytes - _NUMBER_BYTES]
        return Item((number + version) % _OWNERS, number.to_bytes(_NUMBER_BYTES) + noise)

    def batches(self, numbers: range) -> Iterator[range]:
        size = max(1, min(1000, MIB // self.value_bytes))
        return (numbers[first : first + size] for first in range(0, len(numbers), size))


@cache
def _noise(value_bytes: int) -> bytes:
    return Random(0).randbytes(_NOISE_BYTES + value_bytes)


def _key(number: int) -> bytes:
    """Return the key of a row; the keys of consecutive rows are far apart."""
    return b"%016x" % (number * 0x9E3779B97F4A7C15 % 2**64)


def _version_after_kill(number: int) -> int:
    return int(number % 10 == 0)


@contextmanager
def _measured() -> Iterator[None]:
    """Print what a block costs."""

    def counters() -> dict[str, float]:
        io = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
        return {
            "cpu_s": time.process_time(),
            "wall_s": time.perf_counter(),
            "written_bytes": int(io["wchar"]),
        }

    before = counters()
    yield
    print(json.dumps({name: now - before[name] for name, now in counters().items()}), flush=True)


async def _write(case: Case, node: Node, numbers: range, version: int) -> None:
    for batch in case.batches(numbers):
        items = {number: case.item(number, version) for number in batch}
        if case.machine == "kv":
            puts = [Put(_key(number), item.value) for number, item in items.items()]
            results = await node.propose_many([*map(encode_command, puts)])
            assert all(result.succeeded for result in results)
        else:
            await node.execute(Store.put, items)

        while case.pauses and (case.data / "snapshots" / "taken.new").exists():
            await asyncio.sleep(0.1)


async def _check_keys(case: Case, node: Node, version_of: Callable[[int], int]) -> None:
    last_key = b""
    count = 0
    while page := (await node.scan(start_after=last_key, max_bytes=4 * MIB)).entries:
        for key, value in page:
            number = int.from_bytes(value[:_NUMBER_BYTES])
            assert last_key < key == _key(number), key
            assert value == case.item(number, version_of(number)).value, key
            last_key = key
        count += len(page)

    assert count == case.rows, count


async def _check_table(case: Case, node: Node, version_of: Callable[[int], int]) -> None:
    assert await node.query(Store.size) == case.rows
    for batch in case.batches(range(case.rows)):
        expected = [case.item(number, version_of(number)) for number in batch]
        assert await node.query(Store.read, [*batch]) == expected, batch

    indexed = 0
    for owner in range(_OWNERS):
        numbers = set(await node.query(Store.owned_by, owner))
        assert all(case.item(n, version_of(n)).owner == owner for n in numbers), owner
        indexed += len(numbers)
    assert indexed == case.rows, indexed


async def _check(case: Case, node: Node, version_of: Callable[[int], int]) -> None:
    """Compare every row, and every entry of the index, with what was written."""
    await (_check_keys if case.machine == "kv" else _check_table)(case, node, version_of)


async def _start_and_check(case: Case) -> None:
    node = case.node()
    with _measured():
        await node.start()
        await (node.read(_key(0)) if case.machine == "kv" else node.query(Store.read, [0]))

    try:
        await _check(case, node, _version_after_kill)
    finally:
        await node.stop()


async def load(case: Case) -> None:
    """Write all rows, and take a snapshot."""
    shutil.rmtree(case.data, ignore_errors=True)
    async with case.node() as node:
        with _measured():
            await _write(case, node, range(case.rows), version=0)
        await node.take_snapshot()


async def snapshot(case: Case) -> None:
    """Overwrite a twentieth of the rows, and take a second snapshot."""
    async with case.node() as node:
        await _write(case, node, range(0, case.rows, 20), version=1)
        with _measured():
            await node.take_snapshot()


async def kill(case: Case) -> None:
    """Overwrite another twentieth, and die of SIGKILL."""
    async with case.node() as node:
        with _measured():
            await _write(case, node, range(10, case.rows, 20), version=1)
        os.kill(os.getpid(), signal.SIGKILL)


async def restart(case: Case) -> None:
    """Start after the kill, and check every value."""
    await _start_and_check(case)


async def rebuild(case: Case) -> None:
    """Start without the state, as a new host does after its download, and check every value."""
    for path in case.data.glob("state-*"):
        shutil.rmtree(path)
    await _start_and_check(case)


async def backup(case: Case) -> None:
    """Write a backup file."""
    async with case.node() as node:
        with _measured(), case.archive.open("wb") as file:
            async for piece in node.backup():
                await asyncio.to_thread(file.write, piece)


async def restore(case: Case) -> None:
    """Delete the data directory, and run `dengine-sm restore`."""
    shutil.rmtree(case.data, ignore_errors=True)
    sys.argv = ["dengine-sm", "restore", str(case.archive), "--target", str(case.data)]
    if case.machine == "kv":
        sys.argv += ["--bump-revision", "0"]

    with _measured():
        try:
            await asyncio.to_thread(runpy.run_module, "dengine_sm.cli", run_name="__main__")
        except SystemExit as exit:
            assert not exit.code, exit.code
    case.archive.unlink()


async def install(case: Case) -> None:
    """Start on the restored directory, and check every value."""
    await _start_and_check(case)


async def churn(case: Case) -> None:
    """Overwrite every row four times at full speed, and check every value."""
    versions = range(2, 2 + CHURN_ROUNDS)
    async with case.node() as node:
        with _measured():
            for version in versions:
                await _write(case, node, range(case.rows), version)
        await _check(case, node, lambda _: versions[-1])


STEPS = {
    step.__name__: step
    for step in (load, snapshot, kill, restart, rebuild, backup, restore, install, churn)
}

if __name__ == "__main__":
    name, fields = sys.argv[1:]
    asyncio.run(STEPS[name](Case(**json.loads(fields))))
