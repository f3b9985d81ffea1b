"""Hosts that write at once to a distant PostgreSQL server, against one host and SQLAlchemy's ORM.

    python -m benchmarks hosts
    python -m benchmarks.hosts [--round-trips-ms 2 20] [--seconds 1] [--rounds 5] [--scratch DIR]

All connections pass through a proxy on loopback that delays their bytes. Each of 24 threads stores
one order of `orm.py` at a time. A host is a process with a cache of its own, and the ORM also runs
in three processes. Needs the `bench` extra, and PostgreSQL's programs.

The ORM has a connection for each thread. Each of our appends carries the calls of one host's eight
threads, and takes a round trip and the time to evaluate and apply them. The ORM needs three round
trips for each write, but all its writes overlap. The appends of a single host average twelve calls.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import selectors
import socket
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import count
from multiprocessing.connection import Connection as Pipe
from pathlib import Path

from dengine_sm_postgres._local import LocalServer

from benchmarks.measure import ROUNDS, Program, ask, command_line, compare, process
from benchmarks.orm import OrmStore, Shop, ShopStore
from dengine_sm import connect

ROUND_TRIPS_MS, ROUND_S = (2, 20), 1.0
_WRITERS, _HOSTS, _ORM_MS = 24, 3, 20
_READY = b"Z\0\0\0\5"
"""PostgreSQL's ReadyForQuery, which ends the answer to each statement."""
_numbers = count(os.getpid() << 32)


class _Proxy:
    """Delays each direction by half of a round trip, and counts what passes."""

    def __init__(self, port: int, round_trip_ms: float) -> None:
        self._port, self._delay_s = port, round_trip_ms / 2000
        self._statements = self._connections = 0

    async def serve(self, pipe: Pipe, listener: socket.socket) -> None:
        """Answer each request of the pipe with the statements so far, and the open connections."""
        async with await asyncio.start_server(self._connect, sock=listener):
            pipe.send(None)
            while await asyncio.to_thread(pipe.recv):
                pipe.send((self._statements, self._connections))

    async def _connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        answers, to_server = await asyncio.open_connection("127.0.0.1", self._port)
        self._connections += 1
        with suppress(asyncio.CancelledError):
            await asyncio.gather(self._carry(reader, to_server), self._carry(answers, writer))
        self._connections -= 1

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        loop, delayed = asyncio.get_running_loop(), deque[bytes]()

        def deliver() -> None:
            if not writer.is_closing():
                writer.write(delayed.popleft())

        with closing(writer), suppress(OSError):
            while data := await reader.read(1 << 16):
                self._statements += data.count(_READY)
                delayed.append(data)
                loop.call_later(self._delay_s, deliver)
            await asyncio.sleep(self._delay_s)


def _serve_proxy(pipe: Pipe, listener: socket.socket, port: int, round_trip_ms: float) -> None:
    # The timeouts of epoll are rounded up to milliseconds; those of select are not.
    loop = partial(asyncio.SelectorEventLoop, selectors.SelectSelector())
    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(_Proxy(port, round_trip_ms).serve(pipe, listener))


def _serve_writers(pipe: Pipe, url: str, round_s: float) -> None:
    """Measure the writes of as many threads as the pipe names."""

    def write(end_s: float) -> float:
        calls, began_s = 0, time.perf_counter()
        while time.perf_counter() < end_s:
            store.place(next(_numbers), 1)
            calls += 1
        return calls / (time.perf_counter() - began_s)

    is_orm = url.startswith("postgresql+psycopg:")
    store = OrmStore(url, pool_size=_WRITERS) if is_orm else ShopStore(connect(Shop, url))
    with closing(store), ThreadPoolExecutor(_WRITERS) as threads:
        store.place(next(_numbers), 1)
        pipe.send(None)
        while writers := pipe.recv():
            pipe.send(sum(threads.map(write, [time.perf_counter() + round_s] * writers)))


def _report_idle(proxy: Pipe, idle_s: float) -> None:
    def counts_after_pause() -> tuple[int, int]:
        time.sleep(idle_s)
        proxy.send(True)
        statements, connections = proxy.recv()
        return statements, connections

    (before, _), (after, connections) = counts_after_pause(), counts_after_pause()
    print(f"{'an idle host: statements a second':44} count {(after - before) / idle_s:.1f}")
    print(f"{'an idle host: connections':44} count {connections}", flush=True)


def _compare(root: Path, server: LocalServer, ms: int, round_s: float, rounds: int) -> None:
    """Three hosts share one log; a single host has another, so that no idle node follows it."""

    def start(name: str, hosts: int, scheme: str = "postgresql") -> Program:
        server.sql(f"CREATE DATABASE {name}_{ms}")
        url = f"{scheme}://dengine:{server.password}@127.0.0.1:{port}/{name}_{ms}"
        pipes = [
            stack.enter_context(process(root / f"{name}-{ms}-{one}", _serve_writers, url, round_s))
            for one in range(hosts)
        ]
        return partial(ask, pipes, [_WRITERS // hosts] * hosts)

    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        port = listener.getsockname()[1]
        proxy = stack.enter_context(process(root, _serve_proxy, listener, server.port, ms))
        one = start("one", 1)
        if ms == _ORM_MS:
            _report_idle(proxy, 5 * round_s)
        three = start("three", _HOSTS)
        compare(f"three hosts and one, {ms} ms", three, one, "one host", rounds)
        if ms == _ORM_MS:
            orm, peer = start("orm", _HOSTS, "postgresql+psycopg"), "SQLAlchemy on PostgreSQL"
            compare(f"three hosts and the ORM, {ms} ms", three, orm, peer, rounds)


def run(
    directory: Path,
    round_trips_ms: Sequence[int] = ROUND_TRIPS_MS,
    round_s: float = ROUND_S,
    rounds: int = ROUNDS,
) -> None:
    """Print every figure; the ORM and an idle host are measured at 20 ms."""
    directory.chmod(0o711)  # under root, the server runs as another user
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    server = LocalServer(directory / "postgres", port)
    server.create()
    server.start()
    try:
        for ms in round_trips_ms:
            _compare(directory, server, ms, round_s, rounds)
    finally:
        server.stop()


def main() -> None:
    """Run with the round trips that the command line names."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.hosts", description=__doc__)
    parser.add_argument("--round-trips-ms", nargs="+", type=int, default=ROUND_TRIPS_MS)
    parser.add_argument("--seconds", type=float, default=ROUND_S, help="of each round")
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    with command_line(parser) as (directory, options):
        run(directory, options.round_trips_ms, options.seconds, options.rounds)


if __name__ == "__main__":
    main()
