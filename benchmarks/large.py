"""For each backend: the load, snapshot, start, memory and disk of a node.

    python -m benchmarks.large [--keys 300000] [--backends file lmdb] [--scratch DIR]

Each step runs in a new process; the files are in the page cache. Needs Linux.

The keys are loaded in batches of 1,000.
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
from dengine_sm import Node, NodeBuilder, NodeConfig
from dengine_sm.config import NodeSection, StateMachineSection
from dengine_sm.kv import Put, encode_command
from dengine_sm.plugins import Backend, installed

_KEYS, _BATCH, _VALUE_BYTES = 300_000, 1000, 256
_BACKENDS = ("file", "rocksdb", "lmdb", "sqlite", "sled")

Cells = dict[str, str]


def installed_backends() -> list[str]:
    """Return those backends of the tables that are installed, since `sled` needs Rust."""
    names = {one.name for one in installed(Backend)}
    return [name for name in _BACKENDS if name in names]


def _random_put(number: int) -> bytes:
    """Return a put of a key in random order, with a value that does not compress."""
    value = shake_128(b"%d" % number).digest(8 + _VALUE_BYTES)
    return encode_command(Put(value[:8].hex().encode(), value[8:]))


async def _seconds(work: Coroutine[Any, Any, object]) -> float:
    began_s = time.perf_counter()
    await work
    return time.perf_counter() - began_s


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


def run(directory: Path, keys: int = _KEYS, backends: Sequence[str] = ()) -> None:
    """Print a row for each backend."""
    for backend in backends or installed_backends():
        cells: Cells = {}
        with tempfile.TemporaryDirectory(dir=directory) as data:
            for step in _load, _start:
                cells |= in_new_process(_measure, step, Path(data), backend, keys)
        report("backends", f"`{backend}`", cells)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.large", description=__doc__)
    parser.add_argument("--keys", type=int, default=_KEYS)
    parser.add_argument("--backends", nargs="+", default=())
    with command_line(parser) as (scratch, asked):
        run(scratch, asked.keys, asked.backends)
