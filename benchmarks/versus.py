"""The CPU time of the key-value store beside that of d-engine 0.2.4, on the same rows.

    cargo build --release --locked --manifest-path benchmarks/dengine/Cargo.toml
    python -m benchmarks.versus [--program PATH] [--only KIND] [--rounds 5] [--scratch DIR]

The build needs `protoc` and libclang, and compiles RocksDB 10.10.1. To save that time, point
`ROCKSDB_LIB_DIR` and `SNAPPY_LIB_DIR` to the folder `lib` of conda-forge's `rocksdb=10.10.1`. That
build mixes two allocators and crashes, unless you pass the same folder as `--libraries` here.

The sides take turns, each in a new process. A row has a random key of 16 bytes and a value of 100.
A figure is the CPU time of all threads for one row, so it leaves out the waits for the disk, and a
`get` may include compactions that still run. Each read checks its value. The steps of a machine
call its methods directly, and a node runs in the process of its callers.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import os
import random
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Literal, NamedTuple

from benchmarks.measure import ROUNDS, command_line, in_new_process, in_turns, report, spread
from benchmarks.servers import PORT
from dengine_sm import Backend, Entry, NodeBuilder, NodeConfig, SnapshotMetadata, StateMachine
from dengine_sm.config import NodeSection
from dengine_sm.kv import Put, encode_command
from dengine_sm.plugins import find, structure_options

_PROGRAM = Path(__file__).parent / "dengine/target/release/versus_dengine"

# `main.rs` has the same four numbers.
_KEY_BYTES = 16
_VALUE_BYTES = 100
_MOST_READS = 20_000
_STRIDE = 7_919
"""A prime: reads visit the rows in steps of this size."""

_ROW_BYTES = _KEY_BYTES + _VALUE_BYTES

Rows = Sequence[tuple[bytes, bytes]]
Times = dict[str, float]
"""The CPU seconds for one row, by step."""


class Work(NamedTuple):
    """What each side does in one process."""

    kind: Literal["chunks", "snapshot", "node"]
    backend: str
    rows: int
    width: int
    """The length of a chunk, or the number of a node's callers."""
    steps: Sequence[str]
    """The steps whose times the table shows."""

    def title(self, step: str) -> str:
        if self.kind == "node":
            return f"a node on `{self.backend}`: {step}, {self.width} at a time"

        chunks = f" in chunks of {self.width:,}" if step == "apply" else ""
        return f"`{self.backend}`, {self.rows:,} rows: {step}{chunks}"


_SNAPSHOT_STEPS = "snapshot", "install", "get after the install"
WORKS = (
    Work("chunks", "rocksdb", 10_000, 1, ["apply"]),
    Work("chunks", "rocksdb", 10_000, 100, ["apply"]),
    Work("chunks", "rocksdb", 10_000, 10_000, ["apply", "get", "flush"]),
    Work("snapshot", "rocksdb", 1_000_000, 1_000, ["apply", "get", *_SNAPSHOT_STEPS]),
    Work("chunks", "file", 10_000, 1, ["apply"]),
    Work("chunks", "file", 10_000, 100, ["apply"]),
    Work("chunks", "file", 10_000, 10_000, ["apply", "get"]),
    # d-engine's file machine rewrites its state after every 1,000 entries, but not within a chunk.
    Work("snapshot", "file", 100_000, 100_000, _SNAPSHOT_STEPS),
    Work("node", "rocksdb", 2_000, 1, ["put", "read"]),
    Work("node", "rocksdb", 30_000, 100, ["put", "read"]),
)


class _OurSide:
    """Does what `main.rs` does."""

    def __init__(self, work: Work, root: Path, rows: Rows) -> None:
        self._work = work
        self._root = root
        self._rows = rows
        self.times: Times = {}

    @contextmanager
    def _timed(self, step: str, count: int) -> Iterator[None]:
        began_s = time.process_time()
        yield
        self.times[step] = (time.process_time() - began_s) / count

    @contextmanager
    def _machine(self, name: str) -> Iterator[StateMachine]:
        backend = find(Backend, self._work.backend)
        machine = backend.create(self._root / name, structure_options(backend, {}))
        machine.start()
        yield machine
        machine.stop()

    async def _time_apply(self, machine: StateMachine) -> None:
        entries = [
            Entry(index, term=1, time_ms=0, elapsed_ms=0, data=encode_command(Put(key, value)))
            for index, (key, value) in enumerate(self._rows, 1)
        ]
        width = self._work.width
        chunks = [entries[at : at + width] for at in range(0, len(entries), width)]
        gc.freeze()  # the collector should not spend its time on the input

        with self._timed("apply", len(entries)):
            for chunk in chunks:
                assert len(await machine.apply_chunk(chunk)) == len(chunk)

    def _time_reads(self, step: str, machine: StateMachine) -> None:
        rows = self._rows
        wanted = [rows[at * _STRIDE % len(rows)] for at in range(min(len(rows), _MOST_READS))]

        with self._timed(step, len(wanted)):
            for key, value in wanted:
                assert machine.get(key) == value

    async def chunks(self) -> None:
        with self._machine("source") as machine:
            await self._time_apply(machine)
            self._time_reads("get", machine)

            with self._timed("flush", len(self._rows)):
                machine.flush()

    async def snapshot(self) -> None:
        directory = self._root / "snapshot"
        directory.mkdir()

        with self._machine("source") as source, self._machine("replica") as replica:
            await self._time_apply(source)
            self._time_reads("get", source)

            last = source.last_applied()
            with self._timed("snapshot", len(self._rows)):
                checksum = await source.generate_snapshot_data(directory, last)

            with self._timed("install", len(self._rows)):
                await replica.apply_snapshot_from_file(SnapshotMetadata(last, checksum), directory)
            self._time_reads("get after the install", replica)

    async def node(self) -> None:
        async def put(share: Rows) -> None:
            for key, value in share:
                assert (await node.propose(encode_command(Put(key, value)))).succeeded

        async def read(share: Rows) -> None:
            for key, value in share:
                assert await node.read(key) == value

        callers = self._work.width
        shares = [self._rows[caller::callers] for caller in range(callers)]
        config = NodeConfig(node=NodeSection(data_dir=self._root / "node"))

        async with NodeBuilder(config).state_machine(self._work.backend).build() as node:
            for step, call in (("put", put), ("read", read)):
                with self._timed(step, len(self._rows)):
                    await asyncio.gather(*map(call, shares))


def write_rows(path: Path, count: int) -> None:
    path.write_text(random.Random(0).randbytes(count * _ROW_BYTES // 2).hex())


def our_times(work: Work, rows_file: Path, root: Path) -> Times:
    data = rows_file.read_bytes()
    starts = range(0, len(data), _ROW_BYTES)
    rows = [(data[at : at + _KEY_BYTES], data[at + _KEY_BYTES : at + _ROW_BYTES]) for at in starts]

    side = _OurSide(work, root, rows)
    asyncio.run(getattr(side, work.kind)())
    return side.times


class DEngine(NamedTuple):
    """The build of `main.rs`."""

    program: Path
    libraries: Path | None
    """The folder of a shared build of RocksDB."""

    def times(self, work: Work, rows_file: Path, root: Path) -> Times:
        place = [_write_config(root)] if work.kind == "node" else [work.backend, root]
        command = [self.program, work.kind, *place, rows_file, str(work.width)]

        environment = {**os.environ}
        if self.libraries:
            environment["LD_LIBRARY_PATH"] = str(self.libraries)
            environment["LD_PRELOAD"] = str(self.libraries / "libstdc++.so.6")

        times: Times = {}
        for line in subprocess.check_output(command, env=environment, text=True).splitlines():
            if line.startswith('{"'):  # d-engine prints lines of its own
                times |= json.loads(line)
        return times


def _write_config(root: Path) -> Path:
    """Configure one node of d-engine, whose default timeouts of 10 and 50 ms can fail a call."""
    address = f"127.0.0.1:{PORT}"
    path = root / "d-engine.toml"
    path.write_text(f"""
        [cluster]
        listen_address = "{address}"
        initial_cluster = [{{ id = 1, address = "{address}", role = 1, status = 3 }}]
        db_root_dir = "{root}/node"
        log_dir = "{root}/logs"

        [raft]
        general_raft_timeout_duration_in_ms = 10000
        read_consistency.state_machine_sync_timeout_ms = 10000
        snapshot.snapshots_dir = "{root}/snapshots"
    """)
    return path


class Turn(NamedTuple):
    times: Times
    snapshot_bytes: int


def _take_turn(side: Callable[[Path], Times], scratch: Path) -> Turn:
    with tempfile.TemporaryDirectory(dir=scratch) as root:
        times = side(Path(root))
        files = [one for one in Path(root, "snapshot").rglob("*") if one.is_file()]
        return Turn(times, sum(one.stat().st_size for one in files))


def report_row(title: str, ours: Sequence[float], theirs: Sequence[float], unit: str) -> None:
    """Print the median of each side, and the median and the range of the rounds' ratios."""
    ratios = [one / other for one, other in zip(ours, theirs, strict=True)]
    cells = {
        "d-engine": f"{statistics.median(theirs):,.2f} {unit}",
        "Ours": f"{statistics.median(ours):,.2f} {unit}",
        "Ours ÷ d-engine": spread(ratios),
    }
    report("versus", title, cells)


def compare(dengine: DEngine, work: Work, scratch: Path, rounds: int) -> None:
    rows_file = scratch / "rows"
    write_rows(rows_file, work.rows)

    our_side = partial(in_new_process, our_times, work, rows_file)
    their_side = partial(dengine.times, work, rows_file)
    sides = in_turns([partial(_take_turn, one, scratch) for one in (our_side, their_side)], rounds)

    for step in work.steps:
        ours, theirs = ([turn.times[step] * 1e6 for turn in turns] for turns in sides)
        report_row(work.title(step), ours, theirs, "µs")

    if work.kind == "snapshot":
        ours, theirs = ([turn.snapshot_bytes / 1e6 for turn in turns] for turns in sides)
        report_row(work.title("the snapshot's size"), ours, theirs, "MB")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.versus", description=__doc__)
    parser.add_argument("--program", type=Path, default=_PROGRAM, help="the build of main.rs")
    parser.add_argument("--libraries", type=Path, help="the folder of conda-forge's RocksDB")
    parser.add_argument("--only", choices=["chunks", "snapshot", "node"])
    parser.add_argument("--rounds", type=int, default=ROUNDS)

    with command_line(parser) as (scratch, asked):
        if not asked.program.is_file():
            parser.error(f"{asked.program} does not exist; --help shows how to build it")

        dengine = DEngine(asked.program.absolute(), asked.libraries)
        for work in WORKS:
            if asked.only in (None, work.kind):
                compare(dengine, work, scratch, asked.rounds)


if __name__ == "__main__":
    main()
