"""For each backend: what reads and writes cost on an aged state, beside a young one.

    python -m benchmarks.aged [--rows 10000] [--backends rocksdb] [--states keys] [--scratch DIR]

Both states have the same rows, but ten times as many have passed through the aged one; see
`aged_states.py`. Each state has a process of its own, and its node is not restarted. The two take
turns, and each figure is the median ratio of their CPU times. Needs Linux.

A write costs the CPU time of the whole process. A read costs that of the threads that read, so
that the writes beside it do not count. Those are the writes of one caller, at full speed.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from hashlib import sha256
from multiprocessing.connection import Connection as Pipe
from pathlib import Path
from typing import NamedTuple

from benchmarks.aged_states import GROUPS, Call, KeyValueState, MachineState, Office, State
from benchmarks.measure import answers, command_line, in_turns, processes, report
from dengine_sm import ManualClock, NodeBuilder, NodeConfig
from dengine_sm.config import NodeSection, StateMachineSection

_ROWS = 10_000
_ROUNDS = 7
_BACKENDS = ("file", "rocksdb", "lmdb", "sqlite")
_STATES = {"keys": "the key-value store", "machine": "the `Machine`"}
_AGED = range(11)
"""The first generation fills the state, and ten more replace it."""
_YOUNG = _AGED[-1:]

_TURN_S = 0.04
_SLOW_S = 0.5
"""The first round only warms up, unless a call is so slow that it gets no further rounds."""
_INLINE_CALLS = 200
_INLINE_READS = ("`get`", "`get` of a deleted key")
"""These reads run in the event loop's thread, and never yield to a write."""
_READING_THREADS = ("asyncio_", "dengine-sm-query")


class Setup(NamedTuple):
    backend: str
    state: str
    rows: int


class Filled(NamedTuple):
    """What a process tells about its state before any call is measured."""

    digest: bytes
    reads: list[str]
    writes: list[str]
    memory_mib: float
    disk_mib: float


class Turn(NamedTuple):
    """Asks a process for the CPU time of one call, in seconds."""

    title: str
    is_beside_writes: bool = False


def _resident_mib() -> float:
    status = Path("/proc/self/status").read_text()
    return int(status.partition("VmRSS:")[2].split()[0]) / 1024


def _reading_threads_s() -> dict[int, float]:
    """Return the CPU time of each thread in which a node runs reads."""
    return {
        thread.ident: time.clock_gettime(time.pthread_getcpuclockid(thread.ident))
        for thread in threading.enumerate()
        if thread.ident and thread.name.startswith(_READING_THREADS)
    }


async def _repeat(call: Call) -> int:
    """Repeat a call for one turn, and return how often it ran."""
    end_s = time.perf_counter() + _TURN_S
    calls = 0
    while time.perf_counter() < end_s:
        await call()
        calls += 1
    return calls


async def _write_s(write: Call) -> float:
    began_s = time.process_time()
    calls = await _repeat(write)
    return (time.process_time() - began_s) / calls


async def _threaded_read_s(read: Call) -> float:
    before = _reading_threads_s()
    calls = await _repeat(read)
    spent_s = sum(cpu_s - before.get(ident, 0) for ident, cpu_s in _reading_threads_s().items())

    assert spent_s > 0, "the node has read in threads with other names"
    return spent_s / calls


async def _inline_read_s(read: Call) -> float:
    times_s = []

    async def read_some() -> None:
        began_s = time.thread_time()
        for _ in range(_INLINE_CALLS):
            await read()
        times_s.append((time.thread_time() - began_s) / _INLINE_CALLS)
        await asyncio.sleep(0)  # lets the writes go on

    await _repeat(read_some)
    return statistics.mean(times_s)


@asynccontextmanager
async def _writing(state: State, is_wanted: bool) -> AsyncIterator[None]:
    async def write_on() -> None:
        while is_wanted:
            await state.write()

    writer = asyncio.create_task(write_on())
    try:
        yield
    finally:
        is_wanted = False
        await writer


async def _answer_turns(pipe: Pipe, data: Path, setup: Setup, generations: range) -> None:
    section = StateMachineSection(backend=setup.backend)
    clock = ManualClock()
    builder = NodeBuilder(NodeConfig(NodeSection(data_dir=data), state_machine=section))
    workload: Callable[..., State] = KeyValueState
    if setup.state == "machine":
        builder.state_machine(Office)
        workload = MachineState

    async with builder.clock(clock).build() as node:
        state = workload(node, clock, setup.rows // GROUPS)
        await state.fill(generations)
        await node.take_snapshot()  # so that none is under way or due during the turns
        sizes_mib = _resident_mib(), node.state_bytes() / 2**20

        reads = state.reads()
        writes = state.writes()
        digest = sha256(repr(await state.contents()).encode()).digest()
        pipe.send(None)
        pipe.send(Filled(digest, [*reads], [*writes], *sizes_mib))

        while turn := pipe.recv():
            async with _writing(state, turn.is_beside_writes):
                if turn.title in writes:
                    cpu_s = await _write_s(writes[turn.title])
                elif turn.title in _INLINE_READS:
                    cpu_s = await _inline_read_s(reads[turn.title])
                else:
                    cpu_s = await _threaded_read_s(reads[turn.title])
            pipe.send(cpu_s)


def _serve(pipe: Pipe, data: Path, setup: Setup, generations: range) -> None:
    asyncio.run(_answer_turns(pipe, data, setup, generations))


def _cpu_s(pipe: Pipe, turn: Turn) -> float:
    return float(answers([pipe], [turn])[0])


def _ratio(pipes: Sequence[Pipe], backend: str, turn: Turn) -> str:
    """Print the median times of a call on the young and the aged state; return their ratio."""
    programs = [partial(_cpu_s, pipe, turn) for pipe in pipes]
    young, aged = in_turns(programs, 1)
    if max(young + aged) < _SLOW_S:
        young, aged = in_turns(programs, _ROUNDS)
    ratio = statistics.median(old / new for new, old in zip(young, aged, strict=True))

    title = turn.title + (", beside writes" if turn.is_beside_writes else "")
    times = (f"{statistics.median(times_s) * 1e6:12,.1f} µs" for times_s in (young, aged))
    print(f"{backend:8} {title:46}", *times, f"{ratio:8.2f}", flush=True)
    return f"{ratio:.1f}"


def _sizes(young_mib: float, aged_mib: float) -> str:
    return f"{aged_mib / young_mib:.1f} ({aged_mib:,.0f} MiB)"


def _measure(root: Path, setup: Setup) -> Iterator[tuple[str, str]]:
    """Yield the title and the text of each figure."""
    calls = [
        (root / "cache", _serve, root / name, setup, generations)
        for name, generations in (("young", _YOUNG), ("aged", _AGED))
    ]
    with processes(calls) as pipes:
        young, aged = (pipe.recv() for pipe in pipes)
        assert young.digest == aged.digest, "the two states have different rows"
        ratio = partial(_ratio, pipes, setup.backend)

        # All quiet reads come first, because the writes begin to age the young state.
        quiet = {title: ratio(Turn(title)) for title in aged.reads}
        for title in aged.reads:
            yield title, f"{quiet[title]} / {ratio(Turn(title, is_beside_writes=True))}"
        for title in aged.writes:
            yield title, ratio(Turn(title))

    yield f"memory of {_STATES[setup.state]}", _sizes(young.memory_mib, aged.memory_mib)
    if setup.backend != "file":  # its state is in memory
        yield f"disk of {_STATES[setup.state]}", _sizes(young.disk_mib, aged.disk_mib)


def run(
    directory: Path,
    rows: int = _ROWS,
    backends: Sequence[str] = _BACKENDS,
    states: Sequence[str] = (*_STATES,),
) -> None:
    """Print the times of each call, and then a row of ratios for each figure."""
    print(f"{'':55} {'young':>15} {'aged':>15} {'ratio':>8}")
    for state in states:
        figures = defaultdict[str, dict[str, str]](dict)
        for backend in backends:
            with tempfile.TemporaryDirectory(dir=directory) as root:
                for title, text in _measure(Path(root), Setup(backend, state, rows)):
                    figures[title][f"`{backend}`"] = text

        for title, cells in figures.items():
            report("aged", title, cells)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.aged", description=__doc__)
    parser.add_argument("--rows", type=int, default=_ROWS, help="the live rows of each state")
    parser.add_argument("--backends", nargs="+", default=_BACKENDS)
    parser.add_argument("--states", nargs="+", choices=_STATES, default=[*_STATES])
    with command_line(parser) as (scratch, asked):
        if asked.rows < GROUPS:
            parser.error(f"expected --rows of {GROUPS} or more")
        run(scratch, asked.rows, asked.backends, asked.states)
