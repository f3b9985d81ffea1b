"""What the catalog of keys costs: a load in random order, with it and without it.

    python -m benchmarks.catalog [--keys 300000] [--backends lmdb sqlite] [--scratch DIR]

Two nodes, each in a process of its own, get the load of `large` through `Node.propose_many`. They
take turns, so that a noisy machine hurts both. Both keep the checksums of their rows. CPU time
includes what a node does between its turns, such as writing a snapshot.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import tempfile
import time
from collections.abc import Sequence
from itertools import product
from multiprocessing.connection import Connection
from pathlib import Path

from benchmarks.large import BATCH, node_on, random_put
from dengine_sm.storage._store import StoredEngine

KEYS = (300_000,)
BACKENDS = ("lmdb", "sqlite")
_TURN_KEYS = 20 * BATCH


async def _load(directory: Path, backend: str, turns: Connection) -> None:
    """Put the keys of each turn, and answer with the seconds and CPU seconds of each batch."""
    async with node_on(directory, backend) as node:
        cpu_s = time.process_time()
        while numbers := await asyncio.to_thread(turns.recv):
            times = []
            for first in numbers[::BATCH]:
                cpu_s -= time.thread_time()  # making the commands does not count
                commands = [*map(random_put, range(first, min(first + BATCH, numbers.stop)))]
                cpu_s += time.thread_time()
                began_s = time.perf_counter()
                await node.propose_many(commands)
                earlier_cpu_s, cpu_s = cpu_s, time.process_time()
                times.append((time.perf_counter() - began_s, cpu_s - earlier_cpu_s))
            turns.send(times)


def _serve(directory: Path, backend: str, has_catalog: bool, turns: Connection) -> None:
    if not has_catalog:  # no setting turns it off
        StoredEngine.open_checked = lambda self, *_: self.open()  # type: ignore[method-assign]
    asyncio.run(_load(directory, backend, turns))


def _compare(directory: Path, backend: str, keys: int) -> list[list[tuple[float, float]]]:
    """Return the times of all batches with a catalog, and without."""
    context, nodes = multiprocessing.get_context("spawn"), []
    for has_catalog in (True, False):
        ours, theirs = context.Pipe()
        arguments = (directory / str(has_catalog), backend, has_catalog, theirs)
        process = context.Process(target=_serve, args=arguments, daemon=True)
        process.start()
        theirs.close()
        nodes.append((process, ours))
    times: list[list[tuple[float, float]]] = [[], []]
    for first in range(0, keys, _TURN_KEYS):
        for (_, turns), so_far in zip(nodes, times, strict=True):
            turns.send(range(first, min(first + _TURN_KEYS, keys)))
            so_far += turns.recv()
    for process, turns in nodes:
        turns.send(None)
        process.join()
    return times


def run(
    scratch: Path | None, sizes: Sequence[int] = KEYS, backends: Sequence[str] = BACKENDS
) -> None:
    """Print a Markdown table; each pair of figures is with a catalog, and without."""
    print("| Backend | Keys | Keys/s | Ratio | Keys per CPU second | Ratio | Slowest batch, ms |")
    print("|---|" + "---:|" * 6)
    for keys, backend in product(sizes, backends):
        with tempfile.TemporaryDirectory(dir=scratch) as directory:
            both = _compare(Path(directory), backend, keys)
        cells = []
        for clock in (0, 1):
            ours, other = (keys / sum(batch[clock] for batch in times) for times in both)
            cells += [f"{ours:,.0f}, {other:,.0f}", f"{ours / other:.2f}"]
        cells.append(", ".join(f"{max(times)[0] * 1000:.0f}" for times in both))
        print(f"| `{backend}` | {keys:,} |", " | ".join(cells), "|", flush=True)


def main() -> None:
    """Run the sizes and backends that the command line names."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.catalog", description=__doc__)
    parser.add_argument("--keys", type=int, nargs="+", default=KEYS)
    parser.add_argument("--backends", nargs="+", default=BACKENDS)
    parser.add_argument("--scratch", type=Path, help="measure the disk that has this directory")
    options = parser.parse_args()
    run(options.scratch, options.keys, options.backends)


if __name__ == "__main__":
    main()
