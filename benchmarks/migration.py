"""How long a `@migration` pauses commands, and how much more memory than a plain drop it takes.

    python -m benchmarks migration
    python -m benchmarks.migration [--rows 100000 1000000] [--locations directory postgres]

The migration moves the street of each customer to a new table. Each deploy runs once, on new data.
Every process that serves sends a command every 10 ms, and the pause is the longest wait of any.

- On a directory, a worker with the new code takes over from one with the old code.
- On PostgreSQL, three hosts with the new code wait for the last old host, which then stops.

The memory is the highest peak of a new process. "Runs" is how often all new processes together have
run the migration, with their checks at the start. Needs PostgreSQL's programs.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import count
from multiprocessing.connection import Connection as Pipe
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from benchmarks.measure import answers, command_line, peak_mib, process, report
from dengine_sm import Machine, Part, Table, command, connect, migration, query

ROWS = 100_000, 1_000_000
_LOCATIONS = {"directory": "two workers on a directory", "postgres": "three hosts on PostgreSQL"}
_FILLED, _INTERVAL_S, _TIMEOUT_S = 5000, 0.01, 3600
_runs = count()


@dataclass
class OldCustomer:
    name: str
    street: str


@dataclass
class Customer:
    name: str


@dataclass
class CustomerWithDrop:
    __dropped__ = ("street",)

    name: str


@dataclass
class OldAddress:
    street: str


class Visits(Part):
    visits: int = 0

    @command
    def visit(self) -> None:
        self.visits += 1


class Before(Visits, Machine, data_name="Shop"):
    customers: Table[int, OldCustomer]

    @command
    def fill(self, start: int, stop: int) -> None:
        for key in range(start, stop):
            self.customers[key] = OldCustomer(f"customer {key}", f"{key} Main Street")


class Dropping(Visits, Machine, data_name="Shop"):
    customers: Table[int, CustomerWithDrop]


class Migrating(Visits, Machine, data_name="Shop"):
    customers: Table[int, Customer]
    addresses: Table[int, str]

    @migration("customers.street", fills="addresses")
    def split_addresses(self, key: int, old: OldAddress) -> None:
        self.addresses[key] = old.street
        if not key:
            next(_runs)

    @query
    def size(self) -> int:
        return len(self.addresses)


class _Costs(NamedTuple):
    pause_s: float
    peak_mib: float
    cpu_s: float
    runs: int


def _serve(pipe: Pipe, cls: type[Machine], where: str, rows: int) -> None:
    """Send commands, and answer each request with the costs; the pause is that since the last."""

    def wait_s() -> float:
        began_s = time.perf_counter()
        shop.execute(Visits.visit)
        return time.perf_counter() - began_s

    with connect(cls, where, timeout_s=_TIMEOUT_S) as shop, shop.serve():
        for start in range(0, rows if cls is Before else 0, _FILLED):
            shop.execute(Before.fill, start, min(rows, start + _FILLED))
        pipe.send(None)
        for asked in count():
            waits_s = [wait_s()]
            while not pipe.poll(_INTERVAL_S):
                waits_s.append(wait_s())
            if (request := pipe.recv()) is None:
                return
            while request == "after the deploy" and shop.status()["machine"].get("pending"):
                waits_s.append(wait_s())
                time.sleep(_INTERVAL_S)
            if request == "after the deploy" and cls is Migrating:
                assert shop.query(Migrating.size) == rows
            pipe.send(_Costs(max(waits_s), peak_mib(), time.process_time(), next(_runs) - asked))


@contextmanager
def _new_location(directory: Path, location: str) -> Iterator[tuple[Path, str]]:
    directory.chmod(0o711)  # under root, the server runs as another user
    with TemporaryDirectory(dir=directory) as root:
        if location == "directory":
            yield Path(root), f"{root}/data"
        else:
            from benchmarks.local_postgres import postgres  # only this process needs its libraries

            with postgres(Path(root), "shop") as [url]:
                yield Path(root), url


def _planned_s(where: str) -> float:
    plan = ["plan", "--json", "--machine", "benchmarks.migration:Migrating", "--target", where]
    printed = subprocess.check_output([sys.executable, "-m", "dengine_sm.cli", *plan])
    return float(json.loads(printed)["pause_s"])


def _deploy(directory: Path, location: str, cls: type[Machine], rows: int) -> tuple[float, _Costs]:
    """Deploy a class beside the old code; return the pause that `plan` expects, and the costs."""
    with _new_location(directory, location) as (root, where), ExitStack() as hosts:

        def start(name: str) -> Pipe:
            return hosts.enter_context(process(root / name, _serve, cls, where, rows))

        with process(root / "old", _serve, Before, where, rows) as old:
            planned_s, waited_s = _planned_s(where) if cls is Migrating else 0.0, 0.0
            if location == "directory":
                answers([old], ["now"])
                new = [start("old")]
                waited_s = answers([old], ["now"])[0].pause_s
            else:
                new = [*map(start, "abc")]
                answers(new, ["now"] * len(new))
        costs = answers(new, ["after the deploy"] * len(new))
    pauses_s, peaks_mib, cpus_s, runs = zip(*costs, strict=True)
    return planned_s, _Costs(max(waited_s, *pauses_s), max(peaks_mib), sum(cpus_s), sum(runs))


def run(
    directory: Path, sizes: Sequence[int] = ROWS, locations: Sequence[str] = (*_LOCATIONS,)
) -> None:
    """Print a row for each location and size."""
    for location in locations:
        for rows in sizes:
            planned_s, costs = _deploy(directory, location, Migrating, rows)
            _, drop = _deploy(directory, location, Dropping, rows)
            cells = {
                "`plan`": f"{planned_s:.1f} s",
                "Pause": f"{costs.pause_s:.1f} s",
                "Ratio": f"{costs.pause_s / planned_s:.2f}",
                "Memory beyond a drop": f"{costs.peak_mib - drop.peak_mib:.0f} MiB",
            }
            report("migration", f"{_LOCATIONS[location]}, {rows:,} rows", cells)
            print(
                f"  runs: {costs.runs}; CPU: {costs.cpu_s:.1f} s, and {drop.cpu_s:.1f} s for a drop"
            )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.migration", description=__doc__)
    parser.add_argument("--rows", type=int, nargs="+", default=ROWS)
    parser.add_argument("--locations", nargs="+", choices=_LOCATIONS, default=[*_LOCATIONS])
    with command_line(parser) as (scratch, options):
        run(scratch, options.rows, options.locations)
