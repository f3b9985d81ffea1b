"""The rows of a `Machine`'s data: importing it, the tools that read it, and deploys."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from benchmarks.costs import states
from benchmarks.costs.bench import BACKENDS, Bench, Measure, Row
from benchmarks.costs.tools import OUTPUT, command, in_sqlite

_PEER_JOBS = {
    "last": "50 rows from SQLite",
    "dump": "SQLite's rows as JSON",
    "copy": "copying SQLite's rows",
    "vacuum": "VACUUM INTO",
    "check": "integrity_check",
    "migrate": "ALTER and UPDATE",
    "index": "CREATE INDEX",
}


def _import(job: str, backend: str, bench: Bench, size: int) -> float:
    orders = states.orders_csv(bench, size)
    return bench.run_program("shop_job", job, bench.new_path("shop"), backend, orders)


def _import_into_sqlite(bench: Bench, size: int) -> float:
    orders = states.orders_csv(bench, size)
    return bench.run_program("sqlite_job", "import", bench.new_path("shop.db"), orders)


def _restore(bench: Bench, size: int) -> float:
    backup = states.shop_backup(bench, size)
    return bench.run(bench.cli, "restore", backup, "--target", bench.new_path("shop"))


def _deploy(class_name: str, bench: Bench, size: int) -> float:
    data = bench.copy(states.shop(bench, size))
    return bench.run_program("shop_job", "deploy", data, "file", class_name)


def _beside_sqlite(name: str, ours: Measure, job: str) -> Row:
    return Row(name, ours, _PEER_JOBS[job], in_sqlite(states.shop_in_sqlite, job))


def rows() -> Iterator[Row]:
    imports = {f"execute_many, {backend}": ("import", backend) for backend in BACKENDS}
    imports["commands of 1,000 rows, file"] = ("pages", "file")
    for name, (job, backend) in imports.items():
        yield Row(name, partial(_import, job, backend), "csv and executemany", _import_into_sqlite)

    tool = partial(command, states.shop)
    of_single_commits = command(states.shop_of_single_commits, "history")
    of_a_key = tool("history", "--field", "orders", "--key", "1")
    yield _beside_sqlite("history of batches", tool("history"), "last")
    yield _beside_sqlite("history of single commits", of_single_commits, "last")
    yield _beside_sqlite("history of a key", of_a_key, "last")

    yield _beside_sqlite("machine status", tool("status"), "last")
    yield _beside_sqlite("machine dump", tool("dump"), "dump")
    yield _beside_sqlite("machine export", tool("export", OUTPUT), "copy")
    yield _beside_sqlite("machine mirror", tool("mirror", OUTPUT, "--once"), "copy")
    yield _beside_sqlite("machine backup", tool("backup", OUTPUT), "vacuum")
    yield _beside_sqlite("machine restore", _restore, "vacuum")
    yield _beside_sqlite("machine verify", tool("verify"), "check")

    plan = partial(tool, "plan", "--machine")
    yield _beside_sqlite("plan no change", plan("shop:Shop"), "last")
    yield _beside_sqlite("plan a migration", plan("later_shops:Migrated"), "migrate")
    yield _beside_sqlite("deploy a migration", partial(_deploy, "Migrated"), "migrate")
    yield _beside_sqlite("deploy an index", partial(_deploy, "Indexed"), "index")
