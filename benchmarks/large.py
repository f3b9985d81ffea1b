"""Large states: load, snapshot, start, memory and disk, for each backend.

    python -m benchmarks.large [--keys 300000 3000000] [--backends file lmdb] [--scratch DIR]

Loading and starting run in a new process each; the files are in the page cache.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import resource
import sys
import tempfile
import time
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import ProcessPoolExecutor
from hashlib import shake_128
from itertools import product
from pathlib import Path
from typing import Any

from dengine_sm import Node, NodeBuilder, NodeConfig
from dengine_sm.config import NodeSection, StateMachineSection
from dengine_sm.kv import Put, encode_command

KEYS = (300_000, 3_000_000)
BACKENDS = ("file", "rocksdb", "lmdb", "sqlite")
COLUMNS = (
    *("Load, keys/s", "Snapshot, s", "Stop, s", "Start, s", "Peak memory, MB", "State, MB"),
    *("Defragment, s", "Defragmented, MB"),
)
BATCH = 1000
_VALUE_BYTES = 256

Figures = dict[str, float]


def random_put(number: int) -> bytes:
    """Return a put of a key in random order, with a value that does not compress."""
    value = shake_128(b"%d" % number).digest(8 + _VALUE_BYTES)
    return encode_command(Put(value[:8].hex().encode(), value[8:]))


async def _fill(node: Node, keys: int) -> Figures:
    await node.start()
    load_s = 0.0
    for first in range(0, keys, BATCH):
        commands = [*map(random_put, range(first, min(first + BATCH, keys)))]
        load_s += await _seconds(node.propose_many(commands))
    return {"Load, keys/s": keys / load_s}


async def _load_only(node: Node, keys: int) -> Figures:
    figures = await _fill(node, keys)
    await node.stop()
    return figures


async def _load(node: Node, keys: int) -> Figures:
    figures = await _fill(node, keys)
    await node.take_snapshot()  # waits for one that is under way
    await node.propose(b"")
    figures["Snapshot, s"] = await _seconds(node.take_snapshot())
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    figures["Peak memory, MB"] = peak / (1e6 if sys.platform == "darwin" else 1e6 / 1024)
    figures["State, MB"] = node.state_bytes() / 1e6
    return figures | {"Stop, s": await _seconds(node.stop())}


async def _start(node: Node, keys: int) -> Figures:
    figures = {"Start, s": await _seconds(node.start())}
    assert await node.count() == keys
    figures["Defragment, s"] = await _seconds(node.defragment())
    figures["Defragmented, MB"] = node.state_bytes() / 1e6
    await node.stop()
    return figures


async def _seconds(work: Coroutine[Any, Any, object]) -> float:
    began_s = time.perf_counter()
    await work
    return time.perf_counter() - began_s


def node_on(directory: Path, backend: str) -> Node:
    """Return a node with default settings, not started."""
    config = NodeConfig(
        node=NodeSection(data_dir=directory), state_machine=StateMachineSection(backend=backend)
    )
    return NodeBuilder(config).build()


def _measure(step: Callable[[Node, int], Any], directory: Path, backend: str, keys: int) -> Figures:
    figures: Figures = asyncio.run(step(node_on(directory, backend), keys))
    return figures


def run(
    scratch: Path | None,
    sizes: Sequence[int] = KEYS,
    backends: Sequence[str] = BACKENDS,
    load_only: bool = False,
) -> None:
    """Print a Markdown table, with a row for each size and backend."""
    columns, steps = (COLUMNS[:1], [_load_only]) if load_only else (COLUMNS, [_load, _start])
    print("| Backend | Keys |", " | ".join(columns), "|")
    print("|---|" + "---:|" * (len(columns) + 1))
    for keys, backend in product(sizes, backends):
        figures: Figures = {}
        with tempfile.TemporaryDirectory(dir=scratch) as directory:
            for step in steps:
                with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
                    figures |= pool.submit(_measure, step, Path(directory), backend, keys).result()
        cells = [f"{figures[name]:,.{1 if name.endswith(', s') else 0}f}" for name in columns]
        print(f"| `{backend}` | {keys:,} |", " | ".join(cells), "|", flush=True)


def main() -> None:
    """Run the sizes and backends that the command line names, or all."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.large", description=__doc__)
    parser.add_argument("--keys", type=int, nargs="+", default=KEYS)
    parser.add_argument("--backends", nargs="+", default=BACKENDS)
    parser.add_argument("--load-only", action="store_true", help="measure only the first column")
    parser.add_argument("--scratch", type=Path, help="measure the disk that has this directory")
    options = parser.parse_args()
    run(options.scratch, options.keys, options.backends, options.load_only)


if __name__ == "__main__":
    main()
