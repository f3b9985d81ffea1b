"""For each backend: its apply rate, and the load, snapshot, start, memory and disk of a node.

    python -m benchmarks.large [--keys 300000] [--backends file lmdb] [--scratch DIR]

Each step runs in a new process; the files are in the page cache. Needs Linux.

The apply rate is of 100,000 entries in chunks of 100, and then of 10,000 one at a time. Each rate
includes a final flush.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from collections.abc import Callable, Coroutine, Sequence
from hashlib import shake_128
from pathlib import Path
from typing import Any

from benchmarks.measure import command_line, in_new_process, peak_mib, report
from dengine_sm import Entry, Node, NodeBuilder, NodeConfig
from dengine_sm._loader.load import backend_source
from dengine_sm.config import NodeSection, StateMachineSection
from dengine_sm.kv import Put, encode_command

_KEYS, _BATCH, _VALUE_BYTES = 300_000, 1000, 256
_BACKENDS = ("file", "rocksdb", "lmdb", "sqlite")
_CHUNKS = {100: 3, 1: 30}
"""A third of the keys is applied in chunks of 100, and then a thirtieth one at a time."""

Cells = dict[str, str]


def _random_put(number: int) -> bytes:
    """Return a put of a key in random order, with a value that does not compress."""
    value = shake_128(b"%d" % number).digest(8 + _VALUE_BYTES)
    return encode_command(Put(value[:8].hex().encode(), value[8:]))


async def _seconds(work: Coroutine[Any, Any, object]) -> float:
    began_s = time.perf_counter()
    await work
    return time.perf_counter() - began_s


async def _apply(directory: Path, backend: str, keys: int) -> Cells:
    """Drive the state machine alone, without a node or a log."""
    machine, cells, applied = backend_source(backend).create(directory), {}, 0
    machine.start()
    for size, divisor in _CHUNKS.items():
        indexes = range(applied + 1, applied + 1 + max(1, keys // divisor))
        entries = [Entry(index, 1, 0, 0, _random_put(index)) for index in indexes]
        began_s = time.perf_counter()
        for first in range(0, len(entries), size):
            await machine.apply_chunk(entries[first : first + size])
        await machine.flush_async()
        cells[f"Chunks of {size:,}"] = f"{len(entries) / (time.perf_counter() - began_s):,.0f}/s"
        applied = indexes[-1]
    assert machine.len() == applied
    machine.stop()
    return cells


def _node(directory: Path, backend: str) -> Node:
    section = StateMachineSection(backend=backend)
    return NodeBuilder(NodeConfig(NodeSection(data_dir=directory), state_machine=section)).build()


async def _load(directory: Path, backend: str, keys: int) -> Cells:
    async with _node(directory, backend) as node:
        load_s = 0.0
        for first in range(0, keys, _BATCH):
            commands = [*map(_random_put, range(first, min(first + _BATCH, keys)))]
            load_s += await _seconds(node.propose_many(commands))
        await node.take_snapshot()  # waits for one that is under way
        await node.propose(b"")
        return {
            "Load": f"{keys / load_s:,.0f}/s",
            "Snapshot": f"{await _seconds(node.take_snapshot()):.1f} s",
            "Peak memory": f"{peak_mib():,.0f} MiB",
            "Size of the state": f"{node.state_bytes() / 2**20:,.0f} MiB",
        }


async def _start(directory: Path, backend: str, keys: int) -> Cells:
    start_s = await _seconds((node := _node(directory, backend)).start())
    assert await node.count() == keys
    await node.stop()
    return {"Start": f"{start_s:.2f} s"}


def _measure(step: Callable[..., Coroutine[Any, Any, Cells]], *arguments: object) -> Cells:
    return asyncio.run(step(*arguments))


def run(directory: Path, keys: int = _KEYS, backends: Sequence[str] = _BACKENDS) -> None:
    """Print a row of each table for each backend."""
    for table, steps in {"apply": [_apply], "backends": [_load, _start]}.items():
        for backend in backends:
            cells: Cells = {}
            with tempfile.TemporaryDirectory(dir=directory) as data:
                for step in steps:
                    cells |= in_new_process(_measure, step, Path(data), backend, keys)
            report(table, f"`{backend}`", cells)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.large", description=__doc__)
    parser.add_argument("--keys", type=int, default=_KEYS)
    parser.add_argument("--backends", nargs="+", default=_BACKENDS)
    with command_line(parser) as (scratch, asked):
        run(scratch, asked.keys, asked.backends)
