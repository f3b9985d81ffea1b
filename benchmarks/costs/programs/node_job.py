"""Prints one figure of a key-value node: `node_job.py JOB BACKEND DIR KEYS`.

The docstring of each job says what the figure is.
"""

import asyncio
import shutil
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from dengine_sm import Node, NodeBuilder, NodeConfig
from dengine_sm.config import BackupSection, NodeSection, StateMachineSection
from dengine_sm.kv import Command, Delete, Put, encode_command

_GENERATIONS = 10
_BATCH = 1000
_VALUE = bytes(100)
_SCANS = 100
_PAGE = 20
_WRITING_S = 3
_SAMPLE_S = 0.01


def _node(backend: str, directory: Path, backup: Path | str = "") -> Node:
    config = NodeConfig(
        NodeSection(data_dir=directory), StateMachineSection(backend), backup=BackupSection(backup)
    )
    return NodeBuilder(config).build()


def _keys(generation: int, count: int) -> list[bytes]:
    return [b"job/%02d/%09d" % (generation, number) for number in range(count)]


async def _write(node: Node, commands: Sequence[Command]) -> None:
    for first in range(0, len(commands), _BATCH):
        await node.propose_many([*map(encode_command, commands[first : first + _BATCH])])


async def _first_pages_cpu_s(node: Node, count: int) -> float:
    """Add the last generation of a queue, and return the CPU time of reads of its first page."""
    await _write(node, [Put(key, _VALUE) for key in _keys(_GENERATIONS, count)])
    assert await node.count() == count
    await node.take_snapshot()  # so that none is under way during the reads

    began_s = time.process_time()
    for _ in range(_SCANS):
        await node.scan(b"job/", limit=_PAGE)
    return time.process_time() - began_s


async def young(backend: str, directory: Path, count: int) -> float:
    """Return the CPU time of reads at the head of a queue from which nothing was deleted."""
    async with _node(backend, directory) as node:
        return await _first_pages_cpu_s(node, count)


async def aged(backend: str, directory: Path, count: int) -> float:
    """Return the CPU time of those reads after ten times the keys have passed through the queue."""
    async with _node(backend, directory) as node:
        for generation in range(_GENERATIONS):
            keys = _keys(generation, count)
            await _write(node, [Put(key, _VALUE) for key in keys])
            await _write(node, [Delete(key) for key in keys])
        return await _first_pages_cpu_s(node, count)


async def lag(backend: str, directory: Path, count: int) -> float:
    """Return the worst lag of a backup to a directory, in seconds, under puts at full speed."""
    target = directory.with_name("backup")
    target.mkdir()
    puts = [Put(key, _VALUE) for key in _keys(0, count)]

    async def overwrite(node: Node) -> None:
        end_s = time.monotonic() + _WRITING_S
        while time.monotonic() < end_s:
            await _write(node, puts)

    async with _node(backend, directory, target) as node:
        writing = asyncio.create_task(overwrite(node))
        worst_s = 0.0
        while not writing.done() or node.status().backup.lag_entries:
            worst_s = max(worst_s, node.status().backup.lag_s)
            await asyncio.sleep(_SAMPLE_S)
        await writing
    return worst_s


def _anonymous_mib() -> float:
    status = Path("/proc/self/status").read_text()
    return int(status.partition("RssAnon:")[2].split()[0]) / 1024


async def start(backend: str, directory: Path, count: int) -> float:
    """Return the process's peak memory during a start, in MiB and without mapped files."""
    node = _node(backend, directory)
    starting = asyncio.create_task(node.start())
    peak_mib = 0.0
    while not starting.done():
        await asyncio.wait([starting], timeout=_SAMPLE_S)
        peak_mib = max(peak_mib, _anonymous_mib())
    await starting

    assert await node.count() == count
    await node.stop()
    return peak_mib


async def install(backend: str, directory: Path, count: int) -> float:
    """Return that memory for a start without the state, which installs the snapshot."""
    [state] = directory.glob("state*")
    shutil.rmtree(state)
    return await start(backend, directory, count)


_JOBS = {job.__name__: job for job in (young, aged, lag, start, install)}

if __name__ == "__main__":
    job, backend, directory, count = sys.argv[1:]
    print(asyncio.run(_JOBS[job](backend, Path(directory), int(count))))
