"""A `Machine` at a distance from its PostgreSQL log, against SQLAlchemy's ORM on the same server.

    python -m benchmarks hosts
    python -m benchmarks.hosts [--parts idle rates arrivals] [--seconds 1] [--rounds 5]

All connections pass through `proxy.py`, and the server has no standby. A write stores one order of
`orm.py`, and a query gets one by its key. A host is a process with a cache of its own, whereas
workers share one. The ORM also runs in three processes, with a connection for each thread and a
`Session` for each call. Needs the `bench` extra, and PostgreSQL's programs.

- `idle` counts what one host asks of the server, for as long as five rounds.
- `rates` has 24 threads that write without a pause. Each of our appends carries the calls of one
  host. The ORM needs three round trips for each write, but all its writes overlap.
- `arrivals` gives each process 60 calls a second, at the same random times on both sides, and 16
  threads to run them. Its rounds last twice as long.
"""

from __future__ import annotations

import argparse
import os
import random
import socket
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from itertools import count
from multiprocessing.connection import Connection as Pipe
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from benchmarks.arrivals import Latencies, play, schedule, summary
from benchmarks.local_postgres import postgres
from benchmarks.measure import (
    ROUNDS,
    answers,
    ask,
    command_line,
    in_turns,
    print_ratio,
    process,
    report,
)
from benchmarks.orm import OrmStore, Shop, ShopStore
from benchmarks.proxy import serve_proxy
from dengine_sm import connect

ROUND_S = 1.0
_PARTS = ("idle", "rates", "arrivals")
_HOSTS, _WRITERS, _THREADS, _ARRIVALS_PER_S = 3, 24, 16, 60
_NEAR, _FAR = (2, 2, 2), (20, 20, 20)
"""The round trip of each host, in milliseconds."""
_SIDES = {"one": (0,), "three": (0, 1, 2), "workers": (0, 0, 0), "orm": (0, 1, 2)}
"""The host of each process. Each side has its own database, so no idle node follows another."""
_numbers = count(os.getpid() << 32)


class _Traffic(NamedTuple):
    side: str
    round_trips_ms: Sequence[int]
    rows: dict[str, tuple[str, Sequence[int]]]
    """By title: the kind of calls that a row shows, and of which processes."""
    kinds: Sequence[str] = ("write",)


_TRAFFIC = (
    _Traffic("three", _NEAR, {"writes of three hosts, 2 ms": ("write", range(_HOSTS))}),
    _Traffic("three", _FAR, {"writes of three hosts, 20 ms": ("write", range(_HOSTS))}),
    _Traffic(
        "three",
        (2, 2, 40),
        {
            "writes of two hosts at 2 ms, beside one at 40 ms": ("write", [0, 1]),
            "writes of that distant host": ("write", [2]),
        },
    ),
    _Traffic(
        "workers",
        _FAR,
        {"queries among 20% writes, three workers of one host, 20 ms": ("query", range(_HOSTS))},
        ["write", *["query"] * 4],
    ),
)


def _serve_calls(pipe: Pipe, url: str, is_orm: bool) -> None:
    """Answer `(writers, seconds)` with their rate, and a list of arrivals with their latencies."""

    def write() -> None:
        store.place(next(_numbers), 1)

    def keep_writing(round_s: float) -> float:
        writes, began_s = 0, time.perf_counter()
        while (took_s := time.perf_counter() - began_s) < round_s:
            write()
            writes += 1
        return writes / took_s

    store = OrmStore(url, pool_size=_THREADS) if is_orm else ShopStore(connect(Shop, url))
    with (
        closing(store),
        ThreadPoolExecutor(_WRITERS) as writers,
        ThreadPoolExecutor(_THREADS) as threads,
    ):
        store.place(first := next(_numbers), 1)
        pipe.send(None)
        for request in iter(pipe.recv, None):
            if isinstance(request, list):
                query = partial(store.get, first)
                pipe.send(play(request, {"write": write, "query": query}, threads))
            else:
                number, round_s = request
                pipe.send(sum(writers.map(keep_writing, [round_s] * number)))


class _Network:
    """The server, the proxy and the processes of each side, which all end with a stack."""

    def __init__(self, stack: ExitStack, root: Path) -> None:
        self._stack, self._root, self._sides = stack, root, dict[str, list[Pipe]]()
        self._server = urlsplit(stack.enter_context(postgres(root, *_SIDES))[0])
        address = "127.0.0.1", 0
        listeners = [stack.enter_context(socket.create_server(address)) for _ in range(_HOSTS)]
        self._ports = [one.getsockname()[1] for one in listeners]
        self._proxy = stack.enter_context(process(root, serve_proxy, listeners, self._server.port))

    def delay(self, round_trips_ms: Sequence[int]) -> tuple[int, int]:
        """Set the round trips; return the first host's statements so far, and its connections."""
        self._proxy.send(round_trips_ms)
        statements, connections = self._proxy.recv()[0]
        return statements, connections

    def side(self, name: str) -> list[Pipe]:
        """Return the pipes to the processes of a side, which start at the first call."""
        if name not in self._sides:
            self._sides[name] = [self._start(name, host) for host in _SIDES[name]]
        return self._sides[name]

    def _start(self, name: str, host: int) -> Pipe:
        scheme = "postgresql+psycopg" if (is_orm := name == "orm") else "postgresql"
        url = f"{scheme}://dengine:{self._server.password}@127.0.0.1:{self._ports[host]}/{name}"
        cache = self._root / f"{name}-{host}"
        return self._stack.enter_context(process(cache, _serve_calls, url, is_orm))


def _report_idle(network: _Network, idle_s: float) -> None:
    network.delay(_FAR)
    network.side("one")
    time.sleep(idle_s)
    before, _ = network.delay(_FAR)
    time.sleep(idle_s)
    after, connections = network.delay(_FAR)
    print(f"{'an idle host: statements a second':44} count {(after - before) / idle_s:.1f}")
    print(f"{'an idle host: connections':44} count {connections}", flush=True)


def _compare_rates(network: _Network, round_s: float, rounds: int) -> None:
    def rate(side: str) -> float:
        pipes = network.side(side)
        return ask(pipes, [(_WRITERS // len(pipes), round_s)] * len(pipes))

    for round_trips_ms in _NEAR, _FAR:
        network.delay(round_trips_ms)
        programs = [partial(rate, side) for side in ("one", "three", "orm")]
        one, three, orm = (rates[1:] for rates in in_turns(programs, rounds + 1))
        peers = ("one", one, "one host"), ("the ORM", orm, "SQLAlchemy on PostgreSQL")
        for name, rates, peer in peers:
            title = f"three hosts and {name}, {round_trips_ms[0]} ms"
            print_ratio(title, [*zip(three, rates, strict=True)], peer)


def _compare_arrivals(network: _Network, traffic: _Traffic, round_s: float, rounds: int) -> None:
    def turn(pipes: Sequence[Pipe], rng: random.Random) -> list[Latencies]:
        arrivals = [[*schedule(rng, _ARRIVALS_PER_S, traffic.kinds, round_s)] for _ in pipes]
        return answers(pipes, arrivals)

    network.delay(traffic.round_trips_ms)
    sides = network.side(traffic.side), network.side("orm")
    burst = [(0.0, kind) for kind in traffic.kinds] * _THREADS
    for pipes in sides:  # starts the threads, and opens their connections
        answers(pipes, [burst] * _HOSTS)
    results = in_turns([partial(turn, pipes, random.Random(1)) for pipes in sides], rounds)
    for title, (kind, shown) in traffic.rows.items():
        ours, orm = (
            [[took_s for at in shown for took_s in one[at][kind]] for one in turns]
            for turns in results
        )
        report("arrivals", title, summary(ours, orm))


def run(
    directory: Path, parts: Sequence[str] = _PARTS, round_s: float = ROUND_S, rounds: int = ROUNDS
) -> None:
    """Print the figures of each part."""
    with ExitStack() as stack:
        network = _Network(stack, directory)
        if "idle" in parts:  # first, while no other side uses the proxy
            _report_idle(network, 5 * round_s)
        if "rates" in parts:
            _compare_rates(network, round_s, rounds)
        if "arrivals" in parts:
            for traffic in _TRAFFIC:
                _compare_arrivals(network, traffic, 2 * round_s, rounds)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.hosts", description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=_PARTS, default=_PARTS)
    parser.add_argument("--seconds", type=float, default=ROUND_S, help="of each round")
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    with command_line(parser) as (scratch, asked):
        run(scratch, asked.parts, asked.seconds, asked.rounds)
