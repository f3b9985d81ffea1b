"""What hostile clients cost a client that behaves, and the server's memory."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.peers import server
from dengine_sm.api import node_pb2 as pb
from dengine_sm.cli._app import run_async
from dengine_sm.client import Client
from dengine_sm.kv import Put, encode_command
from dengine_sm.rpc import Channel, Limits, RpcError, _frames
from dengine_sm.rpc._messages import pack

SERVICE = "/dengine_sm.v1.NodeService/"
KEYS = 300_000
SECONDS = 10.0
EVERYTHING = pb.ScanRequest().SerializeToString()


async def connect(target: str) -> None:
    """Open 10,000 connections, and leave them alone."""
    connections = [await asyncio.open_connection(*target.split(":")) for _ in range(10_000)]
    await asyncio.Event().wait()
    del connections


async def scan(target: str) -> None:
    """Read everything again and again, from 20 clients."""

    async def repeat() -> None:
        async with Channel(target, limits=Limits(message_bytes=20 << 20)) as channel:
            while True:
                with contextlib.suppress(RpcError):
                    await channel.call(SERVICE + "Scan", EVERYTHING)

    await asyncio.gather(*[repeat() for _ in range(20)])


async def stop_reading(target: str) -> None:
    """Ask for everything 20 times on each of 20 connections, and read none of it."""
    fields = {":method": "POST", ":scheme": "http", ":path": SERVICE + "Scan"}
    fields["content-type"] = "application/grpc"
    headers = _frames.header_block((name.encode(), text.encode()) for name, text in fields.items())
    writers = []
    for _ in range(20):
        # With this limit, asyncio stops to read after two bytes.
        _, writer = await asyncio.open_connection(*target.split(":"), limit=1)
        writer.write(_frames.PREFACE + _frames.settings({}))
        for number in range(1, 40, 2):
            writer.write(_frames.header_frames(number, headers, 0))
            writer.write(_frames.frame(_frames.DATA, _frames.END_STREAM, number, pack(EVERYTHING)))
        writers.append(writer)
    await asyncio.Event().wait()


async def put(size: int, target: str) -> None:
    """Put 64 values at the same time, again and again."""
    request = pb.ApplyCommandsRequest(commands=[encode_command(Put(b"large", bytes(size)))])
    data = request.SerializeToString()

    async def repeat() -> None:
        async with Channel(target) as channel:
            while True:
                with contextlib.suppress(RpcError):
                    await channel.call(SERVICE + "ApplyCommands", data)

    await asyncio.gather(*[repeat() for _ in range(64)])


HOSTILE: dict[str, Callable[[str], Coroutine[Any, Any, None]]] = {
    "10,000 connections": connect,
    "20 scanning clients": scan,
    "20 stopped readers": stop_reading,
    "64 puts of 19 MB": partial(put, 19 << 20),
    "64 puts of 4 MB": partial(put, 4_190_000),
}


async def fill(target: str) -> None:
    """Write the keys."""
    async with Client(target, timeout_s=60) as client:
        for start in range(0, KEYS, 10_000):
            numbers = range(start, start + 10_000)
            await client.apply([encode_command(Put(b"key-%06d" % n, bytes(64))) for n in numbers])


async def behave(target: str) -> tuple[list[float], list[float]]:
    """Put and get by turns, at most a hundred times a second; return the times in ms, sorted."""
    puts, gets = [], []
    end = time.perf_counter() + SECONDS
    async with Client(target, timeout_s=60) as client:
        while time.perf_counter() < end:
            start = time.perf_counter()
            await client.put(b"good", b"1")
            middle = time.perf_counter()
            await client.get(b"good")
            puts.append((middle - start) * 1000)
            gets.append((time.perf_counter() - middle) * 1000)
            await asyncio.sleep(0.01)
    return sorted(puts), sorted(gets)


def memory(pid: int) -> int:
    """Return the most memory that a process has had since the last call, in MB."""
    status = Path(f"/proc/{pid}/status").read_text()
    Path(f"/proc/{pid}/clear_refs").write_text("5")
    return int(status.split("VmHWM:")[1].split()[0]) >> 10


def run(directory: Path) -> None:
    """Measure while nothing else happens, with each kind of client, and with several kinds."""
    several = list(HOSTILE)
    with server(directory) as (target, pid):
        run_async(fill(target))
        # The last kind comes last, because its values stay in the state.
        alone = [[name] for name in several]
        for names in ([], *alone[:-1], several[:-1], alone[-1], several):
            # At the lowest priority, because elsewhere they would run on other machines.
            command = ["nice", "-n", "19", sys.executable, "-m", "benchmarks.fairness", target]
            hostile = [subprocess.Popen([*command, name]) for name in names]
            time.sleep(3 if names else 0)
            memory(pid)
            shown = [
                f"{name}: median {ms[len(ms) // 2]:.1f} ms, p99 {ms[-len(ms) // 100]:.1f} ms"
                for name, ms in zip(("put", "get"), run_async(behave(target)), strict=True)
            ]
            title = f"the first {len(names)}" if len(names) > 1 else "".join(names or ["nothing"])
            print(f"{title:20}", *shown, f"memory {memory(pid)} MB", sep="   ", flush=True)
            for one in hostile:
                one.kill()
                one.wait()
            time.sleep(1)


if __name__ == "__main__":
    signal.alarm(60)  # ends the process, should nobody else do so
    asyncio.run(HOSTILE[sys.argv[2]](sys.argv[1]))
