"""A workload derived from TPC-C, on `connect` and on SQLAlchemy's ORM. It is no official result.

    python -m benchmarks tpcc
    python -m benchmarks.tpcc [--places directory postgres] [--scale 0.1] [--hundreds 3]

A directory is compared with SQLite, and a log in PostgreSQL with tables in the same server. Each
side is a process with one caller, and both get the same calls. The run fails if a result or a final
row differs. Needs the `bench` extra, and PostgreSQL's programs.

One round of each workload is:

- The mix: 300 transactions, of which 45% are new orders, 43% payments, and 4% each order status,
  delivery and stock level. The ORM has a `Session` for each transaction, locks what it changes, and
  flushes once. A new order reads its items and their stock in one statement each.
- Stock level: 120 queries, each of which reads about 200 order lines and the stock of their items.
  Our query takes a row from a cache once it has read that row twice.
- Loading: a sixth of each table, in commits of up to 1,000 rows. The rate counts rows. The ORM's
  bulk insert builds no mapped objects.

There is one warehouse, by default with a tenth of the specified items, customers and orders. The
caller has no think times, and waits for each delivery. Both sides sync each commit; SQLite is in
WAL mode with `synchronous=full`.
"""

from __future__ import annotations

import argparse
import dataclasses
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from multiprocessing.connection import Connection as Pipe
from pathlib import Path
from typing import Any

from benchmarks.local_postgres import postgres
from benchmarks.measure import ROUNDS, command_line, compare, process
from benchmarks.tpcc_machine import MachineStore
from benchmarks.tpcc_orm import OrmStore
from benchmarks.tpcc_workload import MIX, TABLES, Call, Inputs, UnknownItem

_SCALE, _HUNDREDS, _BATCH = 0.1, 3, 1000
_PLACES = "directory", "postgres"

Store = MachineStore | OrmStore


def _play(store: Store, calls: Sequence[Call]) -> tuple[float, list[Any]]:
    """Return the seconds that some calls take, and their results."""
    results, start = [], time.perf_counter()
    for kind, arguments in calls:
        try:
            results.append(store.call(kind, *arguments))
        except UnknownItem:
            results.append("rolled back")
    return time.perf_counter() - start, results


def _analyze(store: Store) -> None:
    store.analyze()


def _rows(store: Store, name: str) -> Counter[tuple[Any, ...]]:
    def comparable(value: Any) -> Any:  # SQLite keeps no time zone
        return value.replace(tzinfo=value.tzinfo or UTC) if isinstance(value, datetime) else value

    fields = [one.name for one in dataclasses.fields(TABLES[name][0])]
    return Counter(tuple(comparable(getattr(x, one)) for one in fields) for x in store.rows(name))


def _serve(pipe: Pipe, kind: type[Store], where: str) -> None:
    """Call each function that the pipe sends, with the store."""
    store = kind(where)
    pipe.send(None)
    while job := pipe.recv():
        pipe.send(job[0](store, *job[1:]))
    store.close()


def _ask(pipe: Pipe, *job: Any) -> Any:
    pipe.send(job)
    return pipe.recv()


class _Side:
    """Plays the next round at each call, and keeps the results."""

    def __init__(self, pipe: Pipe, rounds: Sequence[list[Call]]) -> None:
        self._pipe, self._rounds = pipe, iter(rounds)
        self.results: list[Any] = []

    def __call__(self) -> float:
        calls = next(self._rounds)
        took_s, results = _ask(self._pipe, _play, calls)
        self.results += results
        count = sum(len(arguments[1]) if kind == "load" else 1 for kind, arguments in calls)
        return float(count / took_s)


def _loads(inputs: Inputs, rounds: int) -> Iterator[list[Call]]:
    """Yield the calls of each round, which loads an equal part of every table."""
    population = [*inputs.population()]
    tables = {name: [x for x in population if type(x) is TABLES[name][0]] for name in TABLES}
    for number in range(rounds):
        calls: list[Call] = []
        for name, rows in tables.items():
            part = rows[len(rows) * number // rounds : len(rows) * (number + 1) // rounds]
            calls += [
                ("load", (name, part[at : at + _BATCH])) for at in range(0, len(part), _BATCH)
            ]
        yield calls


def _compare_place(
    place: str, pipes: Sequence[Pipe], peer: str, scale: float, hundreds: int
) -> None:
    def report(title: str, rounds: Sequence[list[Call]]) -> None:
        ours, theirs = (_Side(pipe, rounds) for pipe in pipes)
        compare(f"TPC-C, {place}, scale {scale:g}: {title}", ours, theirs, peer)
        for own, other in zip(ours.results, theirs.results, strict=True):
            if own != other:
                raise SystemExit(f"{title}: our result is {own}, the ORM's is {other}")

    inputs, rounds = Inputs(scale), ROUNDS + 1  # the first is not counted
    report("loading", [*_loads(inputs, rounds)])
    for pipe in pipes:
        _ask(pipe, _analyze)
    report("mix", [inputs.deck(MIX, hundreds) for _ in range(rounds)])
    report("stock level", [inputs.deck({"stock_level": 40}, hundreds) for _ in range(rounds)])
    count = 0
    for name in TABLES:
        own, other = (_ask(pipe, _rows, name) for pipe in pipes)
        if different := (own - other) + (other - own):
            raise SystemExit(f"{name}: only one side has the final row {next(iter(different))}")
        count += own.total()
    print(f"{place}: all results and {count:,} final rows are equal", flush=True)


def run(
    directory: Path,
    places: Sequence[str] = _PLACES,
    scale: float = _SCALE,
    hundreds: int = _HUNDREDS,
) -> None:
    """Print the rates of loading, of the mix and of the stock level, in each place."""

    def measure(place: str, where: str, url: str, peer: str) -> None:
        with (
            process(directory / "cache", _serve, MachineStore, where) as ours,
            process(directory / "cache", _serve, OrmStore, url) as theirs,
        ):
            _compare_place(place, (ours, theirs), f"SQLAlchemy on {peer}", scale, hundreds)

    if "directory" in places:
        measure("directory", f"{directory}/data", f"sqlite:///{directory}/orm.sqlite", "SQLite")
    if "postgres" in places:
        with postgres(directory, "tpcc") as [url]:
            orm_url = url.replace("postgresql://", "postgresql+psycopg://")
            measure("postgres", url, orm_url, "PostgreSQL")


def main() -> None:
    """Run with the places and sizes that the command line names."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.tpcc", description=__doc__)
    parser.add_argument("--places", nargs="+", choices=_PLACES, default=_PLACES)
    parser.add_argument("--scale", type=float, default=_SCALE, help="1 is about 600,000 rows")
    parser.add_argument("--hundreds", type=int, default=_HUNDREDS, help="of calls in each round")
    with command_line(parser) as (directory, options):
        if not (0 < options.scale <= 1 and options.hundreds > 0):
            parser.error("expected a --scale above 0 and up to 1, and --hundreds of 1 or more")
        run(directory, options.places, options.scale, options.hundreds)


if __name__ == "__main__":
    main()
