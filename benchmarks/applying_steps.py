"""The steps of `applying.py`, each for a new process that gets its name and arguments.

A step prints its figure. This file imports nothing of `benchmarks`, and only public names of the
package, so that it also measures the checkout of an earlier release.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
from pathlib import Path

from dengine_sm import Entry, Node, NodeBuilder, NodeConfig
from dengine_sm.config import NodeSection, StateMachineSection
from dengine_sm.kv import Delete, KeyValueStateMachine, MemoryEngine, Put, encode_command

_BATCH_BYTES = 2 << 20
_CHUNK = 1000
_PUTS = 20_000
_SINGLE_PUTS = 500
_TRIES = 3


def _node(directory: Path, backend: str) -> Node:
    section = StateMachineSection(backend=backend)
    return NodeBuilder(NodeConfig(NodeSection(data_dir=directory), state_machine=section)).build()


def _peak_mib() -> float:
    status = Path("/proc/self/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) / 1024


def _key(number: int) -> bytes:
    return b"key/%09d" % number


def _small_puts(count: int) -> list[bytes]:
    return [encode_command(Put(_key(number), b"v" * 100)) for number in range(count)]


async def fill(directory: Path, backend: str, keys: int, value_bytes: int) -> float:
    """Store values that do not compress, and return their number."""
    batch = max(1, _BATCH_BYTES // value_bytes)
    async with _node(directory, backend) as node:
        for first in range(0, keys, batch):
            numbers = range(first, min(first + batch, keys))
            puts = [Put(_key(number), os.urandom(value_bytes)) for number in numbers]
            await node.propose_many([*map(encode_command, puts)])
        return await node.count()


async def _rise_mib(directory: Path, backend: str, deletes: list[Delete]) -> float:
    async with _node(directory, backend) as node:
        before_mib = _peak_mib()
        await node.propose_many([*map(encode_command, deletes)])
        rise_mib = _peak_mib() - before_mib

        assert await node.count() == 0
        return rise_mib


async def delete_range(directory: Path, backend: str) -> float:
    """Return by how much one delete of all keys raises the peak of memory, in MiB."""
    return await _rise_mib(directory, backend, [Delete(b"key/", b"key0")])


async def delete_each(directory: Path, backend: str, keys: int) -> float:
    """Do what `delete_range` does, with one batch that has a command for each key."""
    return await _rise_mib(directory, backend, [Delete(_key(number)) for number in range(keys)])


async def _replay_s(directory: Path, step_ms: int) -> float:
    entries = [
        Entry(number + 1, term=1, time_ms=number * step_ms, elapsed_ms=number * step_ms, data=put)
        for number, put in enumerate(_small_puts(_PUTS))
    ]
    machine = KeyValueStateMachine(directory, MemoryEngine(directory))
    machine.start()

    began_s = time.process_time()
    for first in range(0, _PUTS, _CHUNK):
        await machine.apply_chunk(entries[first : first + _CHUNK])
    spent_s = time.process_time() - began_s

    assert machine.len() == _PUTS
    machine.stop()
    return spent_s


async def different_times(directory: Path, backend: str) -> float:
    """Return the CPU time of puts with different times, divided by that with equal times."""
    tries = [(await _replay_s(directory, 2), await _replay_s(directory, 0)) for _ in range(_TRIES)]
    different_s, equal_s = map(min, zip(*tries, strict=True))
    return different_s / equal_s


async def _put_us(directory: Path, backend: str, count: int, batch: int) -> float:
    puts = _small_puts(count)
    async with _node(directory, backend) as node:
        began_s = time.process_time()
        for first in range(0, count, batch):
            await node.propose_many(puts[first : first + batch])
        return (time.process_time() - began_s) / count * 1e6


async def single_puts(directory: Path, backend: str) -> float:
    """Return the CPU time of a put by one caller, in µs."""
    return await _put_us(directory, backend, _SINGLE_PUTS, 1)


async def batched_puts(directory: Path, backend: str) -> float:
    """Return the CPU time of a put in a batch, in µs."""
    return await _put_us(directory, backend, 2 * _PUTS, _CHUNK)


async def gets(directory: Path, backend: str) -> float:
    """Return the CPU time of a `get`, in µs."""
    keys = [*map(_key, range(_PUTS))]
    async with _node(directory, backend) as node:
        await node.propose_many(_small_puts(_PUTS))

        times_s = []
        for _ in range(_TRIES):
            began_s = time.thread_time()
            for key in keys:
                assert await node.read(key)
            times_s.append(time.thread_time() - began_s)
        return min(times_s) / _PUTS * 1e6


if __name__ == "__main__":
    step, directory, backend, *numbers = sys.argv[1:]
    print(asyncio.run(globals()[step](Path(directory), backend, *map(int, numbers))))
