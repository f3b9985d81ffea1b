"""Inserts into the replicated SQL example, against `sqlite3` with a sync for each insert.

    python -m benchmarks.sql [--rows 50000 500000] [--inserts 5000] [--scratch DIR]

Ours has 100 callers of one connection, as tasks or as threads, and each waits for its insert. The
peer has one caller, in WAL mode: SQLite has one writer at a time, so more would only wait.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import runpy
import sqlite3
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

from benchmarks.measure import command_line, compare
from dengine_sm import AsyncCustomConnection, CustomConnection, Entry, connect, connect_async
from dengine_sm._loader.source import snapshot_into

EXAMPLE = Path(__file__).parents[1] / "examples/dengine-sm-sql/dengine_sm_sql.py"
Database = runpy.run_path(str(EXAMPLE))["Database"]
ROWS, INSERTS, CALLERS = (50_000,), 5000, 100
INSERT, NOTE = "INSERT INTO orders (customer, note) VALUES (?, ?)", "n" * 100


def _filling(rows: int) -> list[str]:
    numbers = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1000)"
    thousand = f"{numbers} INSERT INTO orders (customer, note) SELECT i, '{NOTE}' FROM n"
    create = "CREATE TABLE orders (id INTEGER PRIMARY KEY, customer, note)"
    return [create, *[thousand] * (rows // 1000)]


def _seconds(work: Callable[[], object]) -> float:
    began_s = time.perf_counter()
    work()
    return time.perf_counter() - began_s


async def _in_tasks(db: AsyncCustomConnection, inserts: int) -> None:
    async def call(caller: int) -> None:
        for number in range(caller, inserts, CALLERS):
            await db.execute(json.dumps([INSERT, number, NOTE]).encode())

    await asyncio.gather(*map(call, range(CALLERS)))


def _in_threads(db: CustomConnection, inserts: int) -> None:
    def call(caller: int) -> None:
        for number in range(caller, inserts, CALLERS):
            db.execute(json.dumps([INSERT, number, NOTE]).encode())

    with ThreadPoolExecutor(CALLERS) as threads:
        list(threads.map(call, range(CALLERS)))


def _compare(directory: Path, rows: int, inserts: int) -> None:
    def synced() -> None:
        for number in range(inserts):
            peer.execute(INSERT, (number, NOTE))

    def report(callers: str, ours: Callable[[], object]) -> None:
        title = f"sql, {rows} rows: {CALLERS} {callers}"
        rates = lambda: inserts / _seconds(ours), lambda: inserts / _seconds(synced)
        compare(title, *rates, "sqlite3, a sync for each")

    with closing(sqlite3.connect(directory / "peer.db", isolation_level=None)) as peer:
        peer.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL")
        with connect(Database, directory / "ours") as db:
            for statement in _filling(rows):
                peer.execute(statement)
                db.execute(statement.encode())
            report("threads", partial(_in_threads, db, inserts))
        with asyncio.Runner() as runner:
            awaited = connect_async(Database, directory / "ours")
            report("tasks", lambda: runner.run(_in_tasks(awaited, inserts)))
            runner.run(awaited.close())


def _pauses(directory: Path, rows: int) -> None:
    """Print how long a snapshot takes to write and to install."""
    machine, other = Database(directory / "one"), Database(directory / "other")
    (snapshot := directory / "snapshot").mkdir()
    machine.start()
    other.start()
    log = [Entry(at, 1, 0, 0, sql.encode()) for at, sql in enumerate(_filling(rows), 1)]
    asyncio.run(machine.apply_chunk(log))
    began_s = time.perf_counter()
    metadata = asyncio.run(snapshot_into(snapshot, machine))
    save_s = time.perf_counter() - began_s
    load_s = _seconds(lambda: asyncio.run(other.apply_snapshot_from_file(metadata, snapshot)))
    size_mb = (snapshot / "state").stat().st_size / 1e6
    print(f"sql, {rows} rows, {size_mb:.0f} MB: save {save_s:.2f} s, load {load_s:.2f} s")
    machine.stop()
    other.stop()


def run(scratch: Path, sizes: Sequence[int] = ROWS, inserts: int = INSERTS) -> None:
    for rows in sizes:
        (directory := scratch / str(rows)).mkdir()
        _compare(directory, rows, inserts)
        _pauses(directory, rows)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.sql", description=__doc__)
    parser.add_argument("--rows", type=int, nargs="+", default=ROWS, help="at the start")
    parser.add_argument("--inserts", type=int, default=INSERTS, help="in each round")
    with command_line(parser) as (scratch, options):
        run(scratch, options.rows, options.inserts)
