"""Local and stale queries of a custom state machine, and the calls of a second process."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial
from multiprocessing.connection import Connection as Pipe
from pathlib import Path

from benchmarks.custom_machine import (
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


def compare_processes(root: Path, keys: int, round_s: float, rounds: int) -> None:
    """Compare the calls of a second process with those of the one that runs the node."""
    worker = partial(process, root, serve_ours, f"{root}/one", keys)
    with worker() as first, worker() as second:
        for name, load in ("second writer", 1), ("second query", "query"):
            ours, other = (partial(ask, [one], [(load, round_s)]) for one in (second, first))
            compare(f"custom, {keys} keys: {name}", ours, other, "the first process", rounds)


def compare_local(root: Path, keys: int, round_s: float, rounds: int) -> None:
    """Compare queries with `local_queries=True` with those that the machine's thread answers."""
    workers = [(root, _serve_queries, f"{root}/local-{one}", keys, one) for one in (True, False)]
    with processes(workers) as pipes:
        local, usual = (partial(ask, [one], [round_s]) for one in pipes)
        title = f"custom, {keys} keys: local query"
        compare(title, local, usual, "queries in the machine's thread", rounds)


def _serve_queries(pipe: Pipe, where: str, keys: int, local_queries: bool) -> None:
    with connect(Store, where, local_queries=local_queries) as store, store.serve():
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
