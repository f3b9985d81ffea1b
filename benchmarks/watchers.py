"""A thousand watchers that receive 10,000 changes a second, and how long that takes."""

from __future__ import annotations

import asyncio
import itertools
import time
from contextlib import AsyncExitStack
from pathlib import Path

from benchmarks.rpc import cpu_seconds
from benchmarks.server import server
from dengine_sm.cli._app import run_async
from dengine_sm.client import Client
from dengine_sm.kv import Put, encode_command

WATCHERS = 1_000
CHANGES = 50
"""Of each key: ten in a second."""
STEPS = 10
"""In which all keys change once."""


async def _watch(client: Client, key: bytes, begun: asyncio.Semaphore, delays: list[float]) -> None:
    """Receive each change of a key once and in order; note how old each is."""
    expected = itertools.count()
    async for event in client.watch(key, start_revision=1):
        assert event.entry is not None
        number, put_at = event.entry.value.split()
        assert int(number) == next(expected), "a change was lost or repeated"
        if number == b"0":
            begun.release()
            continue
        delays.append(time.perf_counter() - float(put_at))
        if int(number) == CHANGES:
            return


async def _measure(target: str, pid: int, keys: int, clients: int) -> None:
    """Put each key ten times a second, while each watcher has one of them."""
    delays: list[float] = []
    begun = asyncio.Semaphore(0)
    names = [b"watched-%d-%d-%d" % (keys, clients, number) for number in range(keys)]
    async with Client(target, timeout_s=60) as client, AsyncExitStack() as stack:
        others = [
            await stack.enter_async_context(Client(target, timeout_s=60)) for _ in range(clients)
        ]

        async def put(names: list[bytes], number: int) -> None:
            value = b"%d %f" % (number, time.perf_counter())
            await client.apply([encode_command(Put(name, value)) for name in names])

        await put(names, 0)
        watchers = []
        for number in range(WATCHERS):
            watching = _watch(others[number % clients], names[number % keys], begun, delays)
            watchers.append(asyncio.create_task(watching))
            await begun.acquire()
        before = cpu_seconds(pid), time.process_time()
        start = time.perf_counter()
        for step in range(STEPS * CHANGES):
            if changing := names[step % STEPS :: STEPS]:
                await asyncio.sleep(start + step / STEPS / 10 - time.perf_counter())
                await put(changing, step // STEPS + 1)
        await asyncio.gather(*watchers)
        used = cpu_seconds(pid) - before[0], time.process_time() - before[1]
    server_us, client_us = (1e6 * one / len(delays) for one in used)
    delays.sort()
    print(
        f"{WATCHERS} watchers of {keys} keys in {clients} clients: "
        f"median {1000 * delays[len(delays) // 2]:.1f} ms, "
        f"p99 {1000 * delays[-len(delays) // 100]:.1f} ms, longest {1000 * delays[-1]:.1f} ms; "
        f"CPU time of a delivery: server {server_us:.0f} us, client {client_us:.0f} us",
        flush=True,
    )


def run(directory: Path) -> None:
    """Measure with one key that all watch, and with more keys."""
    with server(directory) as (target, pid):
        for keys, clients in itertools.product((1, 100, WATCHERS), (1, 100, WATCHERS)):
            run_async(_measure(target, pid, keys, clients))
