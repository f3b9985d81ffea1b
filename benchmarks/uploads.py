"""The upload of a snapshot to a distant log: `python -m benchmarks.uploads [LOG ...]`.

A node takes snapshots of random bytes while one caller sends commands. Uploads with a window
alternate with uploads that wait for each chunk. A proxy adds a round trip of 10 ms: between the
members of etcd, with the node beside a follower as on `peers`, and otherwise before the server.
The rows for `peers` run plain members of etcd, because keepers take no proxy between them.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import os
import socket
import statistics
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch
from urllib.parse import urlsplit

from dengine_sm_etcd._local import LocalCluster
from dengine_sm_nats._local import ThreeServers

from benchmarks.local_postgres import postgres
from benchmarks.measure import report
from benchmarks.proxy import serve_proxy
from benchmarks.servers import PORT
from dengine_sm import Node, NodeBuilder, SimpleStateMachine
from dengine_sm.config import LogSection, NodeConfig, NodeSection
from dengine_sm.log import _upload_window
from dengine_sm.node._internal import core_of

_HOST = "127.0.0.1"
_ROUND_TRIP_MS = 10
_SIZES_MIB = 4, 40
_MIB_FOR_EACH_SIZE = 40
_LEAST_ROUNDS = 2
_IDLE_S = 3.0
_PAUSE_S = 0.005


class Payload(SimpleStateMachine):
    """A state of random bytes, whose size a command sets."""

    data = b""

    def apply(self, command: bytes) -> None:
        if command.isdigit():
            self.data = os.urandom(int(command) << 20)

    def query(self, query: bytes) -> bytes:
        return b""

    def save(self, path: Path) -> None:
        path.write_bytes(self.data)

    def load(self, path: Path) -> None:
        self.data = path.read_bytes()


class Span(NamedTuple):
    began_s: float
    ended_s: float


def _delayed(stack: ExitStack, port: int) -> int:
    """Start a proxy before a port, and return the proxy's port."""
    listener = stack.enter_context(socket.create_server((_HOST, 0)))
    pipe, child_pipe = multiprocessing.Pipe()
    context = multiprocessing.get_context("spawn")
    proxy = context.Process(target=serve_proxy, args=(child_pipe, [listener], port), daemon=True)
    proxy.start()
    stack.callback(pipe.close)
    stack.callback(proxy.kill)

    pipe.recv()
    pipe.send([_ROUND_TRIP_MS])
    pipe.recv()
    return int(listener.getsockname()[1])


def _wait_until(is_ready: Callable[[], bool]) -> None:
    deadline_s = time.monotonic() + 60
    while not is_ready():
        if time.monotonic() > deadline_s:
            raise TimeoutError("the servers do not start")
        time.sleep(0.2)


def _etcd(stack: ExitStack, directory: Path) -> LogSection:
    etcd = LocalCluster(directory, PORT)
    etcd.peer_urls = [f"http://{_HOST}:{_delayed(stack, port)}" for port in etcd.peer_ports]
    stack.callback(etcd.stop)
    list(etcd.start())
    _wait_until(etcd.is_ready)

    follower = 1 if etcd.leader() == 0 else 0
    return LogSection(engine="etcd", options={"endpoints": [f"{_HOST}:{etcd.ports[follower]}"]})


def _etcd_as_peers(stack: ExitStack, directory: Path) -> LogSection:
    """Start etcd, and limit the node's requests so that its chunks have the size of `peers`."""
    options = _etcd(stack, directory).options
    return LogSection(engine="etcd", options={**options, "max_request_bytes": (256 + 16) << 10})


def _postgres(stack: ExitStack, directory: Path) -> LogSection:
    [url] = stack.enter_context(postgres(directory, "bench"))
    port = urlsplit(url).port
    assert port is not None
    dsn = url.replace(f":{port}/", f":{_delayed(stack, port)}/")
    return LogSection(engine="postgres", options={"dsn": dsn})


def _nats(stack: ExitStack, directory: Path) -> LogSection:
    nats = ThreeServers(directory, PORT)
    stack.callback(nats.stop)
    list(nats.start())
    _wait_until(nats.is_ready)

    options = nats.options()
    ports = [int(url.rpartition(":")[2]) for url in options["servers"]]
    servers = [f"nats://{_HOST}:{_delayed(stack, port)}" for port in ports]
    return LogSection(engine="nats", options={**options, "servers": servers})


_LOGS = {"peers": _etcd_as_peers, "etcd": _etcd, "postgres": _postgres, "nats": _nats}


def _time_uploads(node: Node) -> list[Span]:
    """Return a list that gets the span of each of the node's uploads."""
    log = core_of(node).shared
    assert log is not None
    write_blob = log.store.write_blob
    uploads: list[Span] = []

    async def timed(chunks: AsyncIterator[bytes]) -> Any:
        began_s = time.perf_counter()
        reference = await write_blob(chunks)
        uploads.append(Span(began_s, time.perf_counter()))
        return reference

    log.store.write_blob = timed  # type: ignore[method-assign]
    return uploads


async def _send_commands(node: Node, commands: list[Span]) -> None:
    while True:
        began_s = time.perf_counter()
        await node.propose(b"command")
        commands.append(Span(began_s, time.perf_counter()))
        await asyncio.sleep(_PAUSE_S)


def _p99_ms(commands: list[Span], periods: list[Span]) -> float:
    latencies_s = [
        command.ended_s - command.began_s
        for command in commands
        if any(period.began_s <= command.began_s < period.ended_s for period in periods)
    ]
    return 1000 * statistics.quantiles(latencies_s, n=100, method="inclusive")[-1]


def _mib_per_s(size_mib: int, uploads: list[Span]) -> float:
    return size_mib / statistics.median(upload.ended_s - upload.began_s for upload in uploads)


async def _compare(node: Node, uploads: list[Span], size_mib: int) -> dict[str, str]:
    await node.propose(b"%d" % size_mib)
    commands: list[Span] = []
    caller = asyncio.create_task(_send_commands(node, commands))
    began_s = time.perf_counter()
    await asyncio.sleep(_IDLE_S)
    idle = Span(began_s, time.perf_counter())

    one_by_one: list[Span] = []
    with_window: list[Span] = []
    for _ in range(max(_MIB_FOR_EACH_SIZE // size_mib, _LEAST_ROUNDS)):
        with patch.object(_upload_window, "_MOST_CHUNKS", 1):
            await node.take_snapshot()
        one_by_one.append(uploads.pop())
        await node.take_snapshot()
        with_window.append(uploads.pop())
    caller.cancel()

    slow_rate = _mib_per_s(size_mib, one_by_one)
    rate = _mib_per_s(size_mib, with_window)
    slow_p99_ms = _p99_ms(commands, one_by_one)
    p99_ms = _p99_ms(commands, with_window)
    return {
        "Chunk by chunk": f"{slow_rate:.1f} MiB/s",
        "With a window": f"{rate:.1f} MiB/s",
        "Ratio of rates": f"{rate / slow_rate:.1f}",
        "p99 without an upload": f"{_p99_ms(commands, [idle]):.0f} ms",
        "p99, chunk by chunk": f"{slow_p99_ms:.0f} ms",
        "p99 with a window": f"{p99_ms:.0f} ms",
        "Ratio of p99": f"{p99_ms / slow_p99_ms:.1f}",
    }


async def _measure(name: str, directory: Path, log: LogSection) -> None:
    config = NodeConfig(node=NodeSection(data_dir=directory / "node"), log=log)
    async with NodeBuilder(config).state_machine(Payload).build() as node:
        uploads = _time_uploads(node)
        for size_mib in _SIZES_MIB:
            cells = await _compare(node, uploads, size_mib)
            report("uploads", f"{name}, {size_mib} MiB", cells)


def main() -> None:
    """Measure the logs that the command line names, or all."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.uploads", description=__doc__)
    parser.add_argument("logs", nargs="*", default=[*_LOGS], metavar="LOG")
    parser.add_argument("--scratch", type=Path, help="measure the disk that has this directory")
    options = parser.parse_args()

    for name in options.logs:
        with tempfile.TemporaryDirectory(dir=options.scratch) as directory, ExitStack() as stack:
            log = _LOGS[name](stack, Path(directory))
            asyncio.run(_measure(name, Path(directory), log))


if __name__ == "__main__":
    main()
