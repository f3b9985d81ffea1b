"""`connect` on PostgreSQL against SQLAlchemy's ORM with psycopg, on the same server.

    python -m benchmarks replicas
    python -m benchmarks.replicas [--orders 200000] [--seconds 0.5] [--scratch DIR]

Both hold the orders of `orm.py`, and the server syncs each commit. The first process runs the
node, and the second is another worker on the same host. Needs the `bench` extra, and PostgreSQL's
programs.
"""

from __future__ import annotations

import argparse
import os
import random
import time
from collections.abc import Callable
from functools import partial
from itertools import count
from multiprocessing.connection import Connection as Pipe
from pathlib import Path

from benchmarks.local_postgres import postgres
from benchmarks.measure import ask, command_line, compare_each, process
from benchmarks.orm import OrmStore, Shop, ShopStore
from dengine_sm import connect

ORDERS, ROUND_S = 20_000, 0.5
_ROWS = {
    "get": "get by key",
    "stale": "the same, with a staleness of 1 s",
    "newest": "newest 20 by index",
    "write": "one write",
}
_numbers = count(os.getpid() << 32)


def _rate(work: Callable[[int], object], orders: int, round_s: float) -> float:
    calls, start = 0, time.perf_counter()
    while (took_s := time.perf_counter() - start) < round_s:
        work(random.randrange(orders))
        calls += 1
    return calls / took_s


def _calls(
    store: ShopStore | OrmStore, stale: ShopStore | OrmStore
) -> dict[str, Callable[[int], object]]:
    return {
        "get": store.get,
        "stale": stale.get,
        "newest": store.newest,
        "write": lambda _: store.place(next(_numbers), 1),
    }


def _serve_worker(pipe: Pipe, url: str, orders: int, round_s: float) -> None:
    """Measure each kind of call that the pipe names."""
    with connect(Shop, url) as shop, connect(Shop, url, max_staleness_s=1.0) as stale:
        calls = _calls(ShopStore(shop), ShopStore(stale))
        pipe.send(None)
        while kind := pipe.recv():
            pipe.send(_rate(calls[kind], orders, round_s))


def _compare_calls(root: Path, url: str, orders: int, round_s: float) -> None:
    orm = OrmStore(url.replace("postgresql://", "postgresql+psycopg://"))
    orm.fill(orders)
    orm.analyze()
    os.environ["DENGINE_SM_CACHE_DIR"] = str(root / "loader")
    with connect(Shop, url) as shop:
        ShopStore(shop).fill(orders)
    worker = partial(process, root / "workers", _serve_worker, url, orders, round_s)
    with worker() as first, worker() as second:
        for kind, title in _ROWS.items():
            peer = partial(_rate, _calls(orm, orm)[kind], orders, round_s)
            pipes = {f"{title}, first": first, f"{title}, second": second}
            ours = {name: partial(ask, [pipe], [kind]) for name, pipe in pipes.items()}
            compare_each(ours, peer, "SQLAlchemy on PostgreSQL")
    orm.close()


def run(directory: Path, orders: int = ORDERS, round_s: float = ROUND_S) -> None:
    """Print the rates of each row; the writes come last, because they add orders."""
    with postgres(directory, "calls") as [url]:
        _compare_calls(directory, url, orders, round_s)


def main() -> None:
    """Run with the size that the command line names."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.replicas", description=__doc__)
    parser.add_argument("--orders", type=int, default=ORDERS)
    parser.add_argument("--seconds", type=float, default=ROUND_S, help="of each round")
    with command_line(parser) as (directory, options):
        run(directory, options.orders, options.seconds)


if __name__ == "__main__":
    main()
