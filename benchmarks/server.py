"""A server over loopback, with our client and with grpcio's."""

from __future__ import annotations

import asyncio
import itertools
import json
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import grpc

from benchmarks.measure import compare
from dengine_sm.api import client_pb2 as pb
from dengine_sm.cli._app import run_async
from dengine_sm.client import Client
from dengine_sm.rpc import Channel

SERVICE = "/d_engine.client.RaftClientService/"
SECONDS = 1.0
KEYS = [b"key-%06d" % i for i in range(10_000)]
WRITES = [
    pb.ClientWriteRequest(
        command=pb.WriteCommand(insert=pb.WriteCommand.Insert(key=key, value=b"v" * 256))
    ).SerializeToString()
    for key in KEYS
]
READS = [
    pb.ClientReadRequest(
        keys=[key], consistency_policy=pb.READ_CONSISTENCY_POLICY_LINEARIZABLE_READ
    ).SerializeToString()
    for key in KEYS
]

Call = Callable[[int], Awaitable[Any]]
"""Does something with the key of this number."""


@contextmanager
def server(directory: Path) -> Iterator[tuple[str, int]]:
    """Run a node in a process of its own; return its address and process id."""
    command = [sys.executable, "-m", "dengine_sm.cli", "run", "--json", "--log-level", "warning"]
    command += ["--data-dir", str(directory / "node"), "--listen", "127.0.0.1:0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        try:
            yield json.loads(process.stdout.readline())["listen"], process.pid
        finally:
            process.terminate()


async def _rate(calls: list[Call]) -> float:
    """Make each call again and again, all at the same time."""
    numbers = itertools.cycle(range(len(KEYS)))
    end = time.perf_counter() + SECONDS
    done = 0

    async def repeat(call: Call) -> None:
        nonlocal done
        while time.perf_counter() < end:
            await call(next(numbers))
            done += 1

    start = time.perf_counter()
    await asyncio.gather(*map(repeat, calls))
    return done / (time.perf_counter() - start)


def with_grpcio(target: str, method: str, requests: list[bytes], connections: int) -> float:
    """Call as d-engine's clients do, one call at a time on each connection."""

    async def run() -> float:
        async with AsyncExitStack() as stack:
            calls = []
            for _ in range(connections):
                options = [("grpc.use_local_subchannel_pool", 1)]
                channel = grpc.aio.insecure_channel(target, options=options)
                await stack.enter_async_context(channel)
                call: Any = channel.unary_unary(SERVICE + method)
                calls.append(lambda number, call=call: call(requests[number]))
            return await _rate(calls)

    return asyncio.run(run())


def with_channels(target: str, method: str, requests: list[bytes], connections: int) -> float:
    """Do the same with our own gRPC client."""

    async def run() -> float:
        async with AsyncExitStack() as stack:
            calls = []
            for _ in range(connections):
                channel = await stack.enter_async_context(Channel(target))
                calls.append(lambda n, call=channel.call: call(SERVICE + method, requests[n]))
            return await _rate(calls)

    return run_async(run())


def with_client(target: str, callers: int, *, writes: bool) -> float:
    """Call one `Client` from many tasks."""

    async def run() -> float:
        async with Client(target) as client:

            def put(number: int) -> Awaitable[Any]:
                return client.put(KEYS[number], b"v" * 256)

            def get(number: int) -> Awaitable[Any]:
                return client.get(KEYS[number])

            return await _rate([put if writes else get] * callers)

    return run_async(run())


def run(directory: Path) -> None:
    """Print every figure: our client first, grpcio's beside it."""
    with server(directory) as (target, _):
        for what, method, requests in (
            ("write", "HandleClientWrite", WRITES),
            ("linearizable read", "HandleClientRead", READS),
        ):
            for connections in (100, 1):
                compare(
                    f"{what}, {connections} connections of ours",
                    partial(with_channels, target, method, requests, connections),
                    partial(with_grpcio, target, method, requests, connections),
                    "the same of grpcio",
                )
            compare(
                f"{what}, 256 callers of one Client",
                partial(with_client, target, 256, writes=method == "HandleClientWrite"),
                partial(with_grpcio, target, method, requests, 100),
                "100 connections of grpcio",
            )
