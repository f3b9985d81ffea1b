"""Generates the inputs of the rows: orders and keys, as files, in our backends and in the peers."""

from __future__ import annotations

import csv
import json
import shutil
from collections.abc import Callable
from functools import cache
from pathlib import Path
from random import Random
from typing import TypeAlias

from benchmarks.costs import servers
from benchmarks.costs.bench import Bench
from benchmarks.costs.servers import Pair

State: TypeAlias = Callable[[Bench, int], Path]
"""Returns the path of an input of a given size, which the caller must not change."""

_ORDERS_PER_CUSTOMER = 4
_VALUE_BYTES = 100

# Orders


def orders_csv(bench: Bench, size: int) -> Path:
    def generate(path: Path) -> None:
        random = Random(1)
        with path.open("w", newline="") as file:
            writer = csv.writer(file)
            for number in range(1, size + 1):
                customer = random.randint(0, size // _ORDERS_PER_CUSTOMER)
                day = f"2030-{random.randint(1, 12):02}-{random.randint(1, 28):02}"
                amount = f"{random.uniform(0.01, 1000):.2f}"
                writer.writerow([number, f"user{customer}@example.org", day, amount])

    return bench.state(f"orders-{size}.csv", generate)


def _shop(bench: Bench, size: int, job: str, backend: str) -> Path:
    def generate(path: Path) -> None:
        bench.run_program("shop_job", job, path, backend, orders_csv(bench, size))

    return bench.state(f"shop-{job}-{backend}-{size}", generate)


def shop(bench: Bench, size: int, backend: str = "file") -> Path:
    """Return a stopped shop. On a disk backend it was filled in pages, which is quicker."""
    return _shop(bench, size, "import" if backend == "file" else "pages", backend)


def shop_of_single_commits(bench: Bench, size: int) -> Path:
    """Return a stopped shop in which each order has a commit of its own, as in a web service."""
    return _shop(bench, size, "singly", "file")


def shop_backup(bench: Bench, size: int) -> Path:
    def generate(path: Path) -> None:
        bench.run(bench.cli, "backup", path, "--target", shop(bench, size))

    return bench.state(f"shop-{size}.tar", generate)


def shop_in_sqlite(bench: Bench, size: int) -> Path:
    def generate(path: Path) -> None:
        bench.run_program("sqlite_job", "import", path, orders_csv(bench, size))

    return bench.state(f"shop-{size}.db", generate)


# Keys


@cache
def pairs(size: int) -> list[Pair]:
    """Return keys below `k/` in random order, with their values."""
    random = Random(2)
    return [
        (b"k/%014x" % random.getrandbits(56), random.randbytes(_VALUE_BYTES // 2).hex().encode())
        for _ in range(size)
    ]


def puts_file(bench: Bench, size: int) -> Path:
    """Return the pairs as input for `dengine-sm load`."""

    def generate(path: Path) -> None:
        with path.open("w") as file:
            for key, value in pairs(size):
                put = {"op": "put", "key": key.decode(), "value": value.decode()}
                print(json.dumps(put), file=file)

    return bench.state(f"puts-{size}.ndjson", generate)


def keys(bench: Bench, size: int, backend: str = "file") -> Path:
    def generate(path: Path) -> None:
        with servers.node(bench, path, "--backend", backend) as server:
            server.put_all(pairs(size))

    return bench.state(f"keys-{backend}-{size}", generate)


def keys_with_snapshot(bench: Bench, size: int, backend: str) -> Path:
    def generate(path: Path) -> None:
        shutil.copytree(keys(bench, size, backend), path)
        bench.run(bench.cli, "snapshot", "--target", path)

    return bench.state(f"keys-snapshot-{backend}-{size}", generate)


def keys_in_sqlite(bench: Bench, size: int) -> Path:
    def generate(path: Path) -> None:
        bench.run_program("sqlite_job", "load", path, puts_file(bench, size))

    return bench.state(f"keys-{size}.db", generate)


def keys_in_etcd(bench: Bench, size: int) -> Path:
    def generate(path: Path) -> None:
        with servers.etcd(bench, path) as server:
            server.put_all(pairs(size))

    return bench.state(f"keys-etcd-{size}", generate)
