"""Queries of a custom state machine, and calls of a second process, against their limits."""

from __future__ import annotations

import queue
import threading
from contextlib import ExitStack
from functools import partial
from multiprocessing.connection import Connection as Pipe
from pathlib import Path

from benchmarks.custom_machine import (
    VALUE,
    Store,
    in_threads,
    serve_ours,
)
from benchmarks.measure import (
    ask,
    compare,
    process,
    processes,
)
from dengine_sm import connect


def _serve_echo(pipe: Pipe) -> None:
    pipe.send(None)
    while (data := pipe.recv_bytes()) == VALUE:
        pipe.send_bytes(data)


def compare_processes(root: Path, keys: int, round_s: float, rounds: int) -> None:
    def to_thread(_: int) -> None:
        asked.put(VALUE)
        answered.get()

    def to_process(_: int) -> None:
        echo.send_bytes(VALUE)
        echo.recv_bytes()

    asked, answered = queue.SimpleQueue[bytes](), queue.SimpleQueue[bytes]()
    threading.Thread(target=lambda: [*map(answered.put, iter(asked.get, b""))], daemon=True).start()
    worker, title = (
        partial(process, root, serve_ours, f"{root}/one", keys),
        f"custom, {keys} keys:",
    )
    with worker() as first, worker() as second, process(root, _serve_echo) as echo:
        writes = partial(ask, [second], [(1, round_s)]), partial(ask, [first], [(1, round_s)])
        compare(f"{title} second writer", *writes, "the first process", rounds)
        for name, pipe, trip, other in (
            ("query", first, to_thread, "thread"),
            ("second query", second, to_process, "process"),
        ):
            rates = (
                partial(ask, [pipe], [("query", round_s)]),
                partial(in_threads, trip, 1, round_s),
            )
            compare(f"{title} {name}", *rates, f"a round trip to a {other}", rounds)
    asked.put(b"")


def compare_local(root: Path, keys: int, round_s: float, rounds: int) -> None:
    """Compare queries with `local_queries=True` with those that the machine's thread answers."""
    workers = [(root, _serve_queries, f"{root}/local-{one}", keys, one) for one in (True, False)]
    with processes(workers) as pipes:
        local, usual = (partial(ask, [one], [round_s]) for one in pipes)
        title = f"custom, {keys} keys: local query"
        compare(title, local, usual, "queries in the machine's thread", rounds)


def _serve_queries(pipe: Pipe, where: str, keys: int, local_queries: bool) -> None:
    with connect(Store, where, local_queries=local_queries) as store:
        store.execute(b"=%d" % keys)
        pipe.send(None)
        while round_s := pipe.recv():
            pipe.send(in_threads(lambda _: store.query(b"k7"), 1, round_s))


def compare_stale(root: Path, keys: int, round_s: float, rounds: int) -> None:
    """Compare queries with `max_staleness_s=1` on etcd with linearizable ones on a directory."""
    from benchmarks.servers import start_for_url  # the measured processes need one plugin at most

    with ExitStack() as servers:
        on_url = root / "cache", serve_ours, start_for_url(servers, root, "etcd"), keys, 1.0
        with processes([on_url, (root, serve_ours, f"{root}/local", keys)]) as pipes:
            stale, local = (partial(ask, [one], [("query", round_s)]) for one in pipes)
            compare(
                f"custom, {keys} keys: stale query", stale, local, "queries on a directory", rounds
            )
