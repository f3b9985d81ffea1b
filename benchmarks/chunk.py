"""How fast each backend applies 10,000 entries in one chunk, without a node or a log.

    python -m benchmarks.chunk [--entries 10000] [--backends file sled] [--scratch DIR]

Each round gives a new key-value machine one put for each entry, and then flushes it. The CPU time
includes that of the database's own threads.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import tempfile
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks.large import installed_backends
from benchmarks.measure import ROUNDS, command_line, in_turns, report
from dengine_sm import Backend, Entry
from dengine_sm.kv import Put, encode_command
from dengine_sm.plugins import find, structure_options

_ENTRIES = 10_000


class Timing(NamedTuple):
    elapsed_s: float
    cpu_s: float


def _put(index: int) -> Entry:
    command = encode_command(Put(b"key %d" % index, b"value %d" % index))
    return Entry(index, term=1, time_ms=0, elapsed_ms=0, data=command)


def _apply(root: Path, backend: Backend, chunk: Sequence[Entry]) -> Timing:
    with tempfile.TemporaryDirectory(dir=root) as directory:
        machine = backend.create(Path(directory), structure_options(backend, {}))
        machine.start()

        async def apply() -> Timing:
            began_s = time.perf_counter()
            began_cpu_s = time.process_time()

            await machine.apply_chunk(chunk)
            machine.flush()

            return Timing(time.perf_counter() - began_s, time.process_time() - began_cpu_s)

        timing = asyncio.run(apply())
        assert machine.len() == len(chunk)
        machine.stop()

    return timing


def run(root: Path, entries: int = _ENTRIES, backends: Sequence[str] = ()) -> None:
    """Print the medians of each backend."""
    names = backends or installed_backends()
    chunk = [_put(index) for index in range(1, entries + 1)]
    programs = [partial(_apply, root, find(Backend, name), chunk) for name in names]

    for name, timings in zip(names, in_turns(programs, ROUNDS), strict=True):
        rate = entries / statistics.median(timing.elapsed_s for timing in timings)
        cpu_s = statistics.median(timing.cpu_s for timing in timings)

        report("chunk", f"`{name}`", {"Entries": f"{rate:,.0f}/s", "CPU time": f"{cpu_s:.2f} s"})


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.chunk", description=__doc__)
    parser.add_argument("--entries", type=int, default=_ENTRIES)
    parser.add_argument("--backends", nargs="+", default=())
    with command_line(parser) as (scratch, asked):
        run(scratch, asked.entries, asked.backends)
