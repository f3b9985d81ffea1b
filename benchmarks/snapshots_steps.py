"""The steps of `snapshots.py`, each for a new process that gets its name and arguments.

A step prints its figures. This file imports nothing of `benchmarks`, and only public names of the
package, so that it also measures the checkout of an earlier release.
"""

from __future__ import annotations

import asyncio
import shutil
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from random import Random

from dengine_sm import Machine, Node, NodeBuilder, NodeConfig, Table, command, query, table
from dengine_sm.config import NodeSection, StateMachineSection
from dengine_sm.kv import Put, encode_command

_BATCH_BYTES = 1 << 20
_BATCH_ROWS = 1000
_IDLE_CHECK_S = 0.5
_IDLE_CPU_S = 0.01
_SAMPLE_S = 0.02


@dataclass
class Item:
    """A record of the table."""

    owner: str
    data: bytes


class Store(Machine):
    """One table with one index."""

    items: Table[int, Item] = table(indexes=["owner"])

    @command
    def put(self, first: int, values: list[bytes]) -> None:
        """Store values under consecutive numbers."""
        for number, value in enumerate(values, first):
            self.items[number] = Item(f"owner {number * 7919 % 5000}", value)

    @query
    def size(self) -> int:
        """Count the records."""
        return len(self.items)


@dataclass
class State:
    """A data directory, and what it holds."""

    directory: Path
    backend: str
    machine: str
    rows: int
    value_bytes: int

    def node(self) -> Node:
        """Return a node with the default configuration, which is not started."""
        section = StateMachineSection(backend=self.backend)
        place = NodeSection(data_dir=self.directory)
        builder = NodeBuilder(NodeConfig(place, state_machine=section))
        return (builder if self.machine == "kv" else builder.state_machine(Store)).build()

    async def write(self, node: Node, rows: int) -> None:
        """Write the first rows, with values that do not compress and keys in random order."""
        random = Random(rows)
        batch = max(1, min(_BATCH_ROWS, _BATCH_BYTES // self.value_bytes))

        for first in range(0, rows, batch):
            values = [random.randbytes(self.value_bytes) for _ in range(min(batch, rows - first))]
            if self.machine == "kv":
                puts = [Put(_key(number), value) for number, value in enumerate(values, first)]
                await node.propose_many([*map(encode_command, puts)])
            else:
                await node.execute(Store.put, first, values)

    async def check(self, node: Node) -> None:
        """Wait until the node answers, and check that it has all rows."""
        counted = await (node.count() if self.machine == "kv" else node.query(Store.size))
        assert counted == self.rows


def _key(number: int) -> bytes:
    return b"%016x" % (number * 0x9E3779B97F4A7C15 % 2**64)


def _anonymous_mib() -> float:
    status = Path("/proc/self/status").read_text()
    return int(status.partition("RssAnon:")[2].split()[0]) / 1024


async def _until_idle() -> None:
    while True:
        before_s = time.process_time()
        await asyncio.sleep(_IDLE_CHECK_S)
        if time.process_time() - before_s < _IDLE_CPU_S:
            return


async def fill(state: State) -> list[float]:
    """Store all rows, and take a snapshot."""
    async with state.node() as node:
        await state.write(node, state.rows)
        await node.take_snapshot()
    return []


async def snapshot(state: State) -> list[float]:
    """Return the CPU time of a snapshot, which includes the check of the previous one."""
    async with state.node() as node:
        await state.write(node, 1)
        await _until_idle()  # a start checks the state and its snapshot in the background

        began_s = time.process_time()
        await node.take_snapshot()
        return [time.process_time() - began_s]


async def install(state: State) -> list[float]:
    """Return the CPU time of a start without a state, and its peak of anonymous memory in MiB."""
    for path in state.directory.glob("state*"):
        shutil.rmtree(path)
    node = state.node()
    samples = [_anonymous_mib()]

    began_s = time.process_time()
    starting = asyncio.ensure_future(node.start())
    while not starting.done():
        await asyncio.wait([starting], timeout=_SAMPLE_S)
        samples.append(_anonymous_mib())
    await starting
    await state.check(node)
    spent_s = time.process_time() - began_s

    await node.stop()
    return [spent_s, max(samples)]


if __name__ == "__main__":
    name, directory, backend, machine, rows, value_bytes = sys.argv[1:]
    step = {"fill": fill, "snapshot": snapshot, "install": install}[name]
    print(*asyncio.run(step(State(Path(directory), backend, machine, int(rows), int(value_bytes)))))
