"""The rows of the key-value store: its tools, and etcd's API.

Beside etcd, only the server's time counts, because both have the same client.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import TypeAlias

from benchmarks.costs import servers, states
from benchmarks.costs.bench import BACKENDS, TIMEOUT, Bench, Row
from benchmarks.costs.servers import Server
from benchmarks.costs.tools import OUTPUT, command, in_sqlite

Work: TypeAlias = Callable[[Server, int], None]
"""Sends requests to a server that has a given number of keys."""

_ALL_KEYS = b"k/", b"k0"
_REPEATS = 5
_PREFIXES = 1000
_MOST_PUTS = 10_000


def _load(backend: str, bench: Bench, size: int) -> float:
    puts = states.puts_file(bench, size)
    client_s: list[float] = []

    def load() -> None:
        client_s.append(bench.run(bench.cli, "load", puts, "--target", server.address, *TIMEOUT))

    with servers.node(bench, bench.new_path("node"), "--backend", backend) as server:
        return server.cpu_s_of(load) + sum(client_s)


def _load_into_sqlite(bench: Bench, size: int) -> float:
    puts = states.puts_file(bench, size)
    return bench.run_program("sqlite_job", "load", bench.new_path("keys.db"), puts)


def _second_snapshot(backend: str, bench: Bench, size: int) -> float:
    """Return the server's time for a snapshot after a hundredth of its keys have changed."""
    data = bench.copy(states.keys(bench, size, backend))
    with servers.node(bench, data, "--backend", backend) as server:
        snapshot = partial(bench.run, bench.cli, "snapshot", "--target", server.address, *TIMEOUT)
        snapshot()

        server.put_all(states.pairs(size)[::100])
        return server.cpu_s_of(snapshot)


def _tool_rows() -> Iterator[Row]:
    tool = partial(command, states.keys)
    peer = partial(in_sqlite, states.keys_in_sqlite)

    yield Row("keys dump", tool("dump"), "SQLite's rows as JSON", peer("dump"))
    yield Row("keys export", tool("export", OUTPUT), "copying SQLite's rows", peer("copy"))
    yield Row("keys backup", tool("backup", OUTPUT), "VACUUM INTO", peer("vacuum"))
    yield Row("keys verify", tool("verify"), "integrity_check", peer("check"))

    for backend in BACKENDS:
        load = partial(_load, backend)
        yield Row(f"keys load, {backend}", load, "json and executemany", _load_into_sqlite)

        snapshot = partial(_second_snapshot, backend)
        yield Row(f"keys snapshot, {backend}", snapshot, "VACUUM INTO", peer("vacuum"))


# etcd's API. A put before a read keeps a server from answering out of a cache.


def _count(server: Server, size: int) -> None:
    for _ in range(_REPEATS):
        server.put(b"k/changed", b"")
        assert server.range(*_ALL_KEYS, count_only=True).count == size + 1


def _first_page(server: Server, size: int) -> None:
    for _ in range(_REPEATS):
        server.put(b"k/changed", b"")
        assert server.range(*_ALL_KEYS, limit=10).kvs


def _scan(server: Server, size: int) -> None:
    assert len(server.range(*_ALL_KEYS).kvs) == size


def _prefixes(server: Server, size: int) -> None:
    for number in range(_PREFIXES):
        prefix = b"k/%03x" % number
        server.range(prefix, prefix + b"\xff")


def _transactions(server: Server, size: int) -> None:
    server.put_all(states.pairs(size)[:_MOST_PUTS])


_WORKS: dict[str, Work] = {
    "5 counts": _count,
    "5 first pages": _first_page,
    "scan": _scan,
    "1,000 prefixes": _prefixes,
    "transactions of 100 puts": _transactions,
}


def _cpu_s_of(work: Work, server: Server, size: int) -> float:
    server.range(b"a")  # a node loads etcd's API at the first call
    return server.cpu_s_of(partial(work, server, size))


def _in_node(work: Work, backend: str, bench: Bench, size: int) -> float:
    data = bench.copy(states.keys(bench, size, backend))
    with servers.node(bench, data, "--backend", backend) as server:
        return _cpu_s_of(work, server, size)


def _in_etcd(work: Work, bench: Bench, size: int) -> float:
    with servers.etcd(bench, bench.copy(states.keys_in_etcd(bench, size))) as server:
        return _cpu_s_of(work, server, size)


def rows() -> Iterator[Row]:
    yield from _tool_rows()

    for name, work in _WORKS.items():
        theirs = partial(_in_etcd, work)
        for backend in BACKENDS:
            ours = partial(_in_node, work, backend)
            yield Row(f"etcd {name}, {backend}", ours, "etcd", theirs, needs=["etcd"])
