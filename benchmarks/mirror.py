"""What a mirror costs, how far it lags, and how much sooner it lists a page than a query does.

    python -m benchmarks mirror
    python -m benchmarks.mirror [--rows 100000 1000000] [--source directory] [--seconds 4]

A service has invoices, and a customer for every four. Each destination is measured once:

- The first copy is timed from the start of the process, as `export` is.
- The page joins, filters and sorts. The copy has two indexes of the user's, and the query in Python
  has one on the filtered field. The times are medians of five and of three.
- The lag is the time from the return of a command, at 200 a second, until a reader sees its change.
- The highest rate is that of 32 threads, in nine pairs of turns with and without the mirror. The
  mirror is frozen for the turns without it, and catches up between the turns. The service's own
  snapshot of a million rows slows several turns, so a median needs that many pairs.
  PostgreSQL's vacuum and checkpoints are not frozen, and may slow turns of either kind.
- A catch-up is the lag at the end of a turn with the mirror.
- The memory is the mirror's peak over all of that. Needs PostgreSQL's programs.
"""

from __future__ import annotations

import argparse
import heapq
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from pathlib import Path
from statistics import median, quantiles
from tempfile import TemporaryDirectory
from timeit import repeat
from typing import Any

import psycopg

from benchmarks.local_postgres import postgres
from benchmarks.measure import command_line, in_turns, report, spread
from dengine_sm import Machine, Table, command, connect, query, table

ROWS = 100_000, 1_000_000
_CLI = sys.executable, "-m", "dengine_sm.cli"
_FILLED, _RATE, _THREADS, _PAIRS = 1000, 200, 32, 9
_PAGE = """SELECT c.name, i.key FROM invoices i JOIN customers c ON c.key = i.customer
    WHERE i.status = 'open' AND c.country = 'DE' ORDER BY c.name, i.key LIMIT 25"""
_INDEXES = "CREATE INDEX a ON customers (name)", "CREATE INDEX b ON invoices (customer)", "ANALYZE"

Sql = Callable[[str], Any]


@dataclass
class Customer:
    name: str
    country: str


@dataclass
class Invoice:
    customer: int
    status: str
    amount: Decimal
    issued: datetime


class Billing(Machine):
    customers: Table[int, Customer]
    invoices: Table[int, Invoice] = table(indexes=["status"])
    charges: int = 0

    @command
    def fill(self, first: int) -> None:
        for key in range(first, first + _FILLED):
            self.customers[key] = Customer(f"c{key * 7919 % 1_000_003:07}", ("DE", "FR")[key % 2])
            for status in ("paid", "paid", "paid", "open"):
                self.invoices.add(Invoice(key, status, Decimal("9.90"), self.now))

    @command
    def charge(self) -> int:
        self.charges += 1
        self.invoices[1 + self.charges * 7919 % len(self.invoices)].amount += 1
        return self.charges

    @query
    def page(self) -> list[tuple[str, int]]:
        unpaid = self.invoices.index("status").find("open").items()
        joined = ((self.customers[one.customer], key) for key, one in unpaid)
        return heapq.nsmallest(25, ((one.name, key) for one, key in joined if one.country == "DE"))


@contextmanager
def _mirror(destination: str, source: str) -> Iterator[tuple[subprocess.Popen[bytes], Sql]]:
    """Yield a mirror that has caught up, and a function that runs a statement on its copy."""
    words = [*_CLI, "mirror", destination, "--target", source]
    with subprocess.Popen(words, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout and process.stdout.readline()
            with closing(
                psycopg.connect(destination, autocommit=True, options="-csearch_path=mirror")
                if "://" in destination
                else sqlite3.connect(destination, isolation_level=None, timeout=600)
            ) as database:
                yield process, database.execute
        finally:
            process.kill()


def _charges(sql: Sql) -> int:
    return int(sql("SELECT value FROM charges").fetchall()[0][0])


def _catch_up_s(billing: Any, sql: Sql) -> float:
    last, began_s = billing.execute(Billing.charge), time.perf_counter()
    while _charges(sql) < last:
        time.sleep(0.005)
    return time.perf_counter() - began_s


def _lag_s(billing: Any, sql: Sql, seconds: float) -> float:
    def charge(at: int) -> tuple[int, float]:
        time.sleep(max(0, began_s + at / _RATE - time.perf_counter()))
        return billing.execute(Billing.charge), time.perf_counter()

    _catch_up_s(billing, sql)
    count, first, seen_s = int(seconds * _RATE), _charges(sql), list[float]()
    with ThreadPoolExecutor(8) as pool:
        began_s = time.perf_counter()
        returned = pool.map(charge, range(count))
        while len(seen_s) < count:
            new = _charges(sql) - first - len(seen_s)
            seen_s += [time.perf_counter()] * new
            time.sleep(0.005)
    return quantiles((seen_s[number - first - 1] - at_s for number, at_s in returned), n=100)[-1]


def _highest_rate(billing: Any, seconds: float) -> float:
    def send(_: int) -> int:
        count = 0
        while time.perf_counter() < began_s + seconds:
            billing.execute(Billing.charge)
            count += 1
        return count

    began_s = time.perf_counter()
    with ThreadPoolExecutor(_THREADS) as pool:
        return sum(pool.map(send, range(_THREADS))) / (time.perf_counter() - began_s)


def _measure(
    billing: Any, source: str, destination: str, root: str, seconds: float
) -> dict[str, str]:
    # Each turn catches up twice, so that SQLite's checkpoint does not fall into the next turn.
    def beside() -> float:
        rate = _highest_rate(billing, seconds)
        lags_s.append(_catch_up_s(billing, sql))
        _catch_up_s(billing, sql)
        return rate

    def alone() -> float:
        process.send_signal(signal.SIGSTOP)
        rate = _highest_rate(billing, seconds)
        process.send_signal(signal.SIGCONT)
        for _ in range(2):
            _catch_up_s(billing, sql)
        return rate

    export = [*_CLI, "export", f"{root}/export.sqlite", "--target", source]
    [export_s] = repeat(lambda: subprocess.check_output(export), number=1, repeat=1)
    began_s, lags_s = time.perf_counter(), list[float]()
    with _mirror(destination, source) as (process, sql):
        copy_s = time.perf_counter() - began_s
        for statement in _INDEXES:
            sql(statement)
        assert sql(_PAGE).fetchall() == billing.query(Billing.page)
        sql_s = median(repeat(lambda: sql(_PAGE).fetchall(), number=1, repeat=5))
        python_s = median(repeat(lambda: billing.query(Billing.page), number=1, repeat=3))
        lag_s = _lag_s(billing, sql, 5 * seconds)
        rates, rates_alone = in_turns([beside, alone], _PAIRS)
        status = Path(f"/proc/{process.pid}/status").read_text()

    shares = [one / two for one, two in zip(rates, rates_alone, strict=True)]
    return {
        "First copy (÷ `export`)": f"{copy_s:.1f} s ({copy_s / export_s:.2f})",
        "SQL query": f"{sql_s * 1000:.2f} ms",
        "Python query": f"{python_s * 1000:,.0f} ms",
        "Lag, p99": f"{lag_s * 1000:.0f} ms",
        "Highest rate": f"{median(rates):,.0f}/s",
        "Share of the rate without a mirror": spread(shares),
        "Longest catch-up": f"{max(lags_s) * 1000:.0f} ms",
        "Memory": f"{int(status.partition('VmHWM:')[2].split()[0]) / 1024:.0f} MiB",
    }


def run(
    directory: Path, sizes: Sequence[int] = ROWS, source: str = "directory", seconds: float = 4
) -> None:
    """Print a row for each size and destination."""
    directory.chmod(0o711)  # under root, the server runs as another user
    for rows in sizes:
        with TemporaryDirectory(dir=directory) as root, postgres(Path(root), "billing") as [url]:
            where = f"{root}/data" if source == "directory" else url
            with connect(Billing, where, timeout_s=600) as billing, billing.serve():
                for first in range(0, rows // 5, _FILLED):
                    billing.execute(Billing.fill, first)
                for name, destination in (("SQLite", f"{root}/copy.sqlite"), ("PostgreSQL", url)):
                    cells = _measure(billing, where, destination, root, seconds)
                    report("mirror", f"{source} to {name}, {rows:,} rows", cells)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.mirror", description=__doc__)
    parser.add_argument("--rows", type=int, nargs="+", default=ROWS)
    parser.add_argument("--source", choices=["directory", "log"], default="directory")
    parser.add_argument("--seconds", type=float, default=4, help="the time of one turn")
    with command_line(parser) as (scratch, options):
        run(scratch, options.rows, options.source, options.seconds)
