"""`connect` against SQLAlchemy's ORM on SQLite: in the primary worker, and in a second one.

    python -m benchmarks.orm [--backends sqlite] [--rows 200000] [--kinds get write] [--seconds 0.5]

Both hold 50,000 orders of about 200 bytes with one index, and sync each commit. The ORM has SQLite
in WAL mode with `synchronous=full`, and a `Session` for each call. Needs the `bench` extra.

The ORM loads rows with `add_all`. Once the state has outgrown its read cache, the second process
forwards its queries to the primary worker on `file`, and reads the node's files on `sqlite`.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import count
from multiprocessing.connection import Connection as Pipe
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from pydantic import BaseModel
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from benchmarks.measure import ROUNDS, Program, command_line, compare_each
from dengine_sm import Connection, Machine, NodeConfig, Table, command, connect, query, table
from dengine_sm.config import NodeSection, ServerSection, StateMachineSection

_ROWS, _CUSTOMERS, _BATCH, _ROUND_S = 50_000, 500, 1000, 0.5
_PEER = "SQLAlchemy on SQLite"
_BACKENDS = ("file",)
_KINDS = ("get", "newest", "total", "write", "eight", "load")
"""The writes come last, because they add rows."""
_INT64 = sa.BigInteger().with_variant(sa.Integer(), "sqlite")
"""In SQLite, only an `INTEGER` key is the row id."""


class Order(BaseModel):
    """About 200 bytes."""

    email: str
    cents: int
    note: str


class Shop(Machine):
    """Ours."""

    orders: Table[int, Order] = table(indexes=["email"])

    @command
    def place(self, first: int, orders: list[Order]) -> None:
        """Store orders under consecutive numbers."""
        for number, order in enumerate(orders, first):
            self.orders[number] = order

    @query
    def get(self, number: int) -> Order:
        """Return one order."""
        return self.orders[number]

    @query
    def newest(self, email: str) -> list[tuple[int, Order]]:
        """Return a customer's last orders."""
        return self.orders.index("email").find(email, reverse=True).page(20).items

    @query
    def total(self) -> int:
        """Read all orders."""
        return sum(order.cents for order in self.orders.values())


class _Base(DeclarativeBase):
    pass


class _Row(_Base):
    __tablename__ = "orders"
    number: Mapped[int] = mapped_column(_INT64, primary_key=True, autoincrement=False)
    email: Mapped[str] = mapped_column(index=True)
    cents: Mapped[int] = mapped_column(_INT64)
    note: Mapped[str]


def _email(number: int) -> str:
    return f"customer{number % _CUSTOMERS}@example.org"


def fields_of(number: int) -> dict[str, Any]:
    return {"email": _email(number), "cents": number, "note": "x" * 150}


class ShopStore:
    """The measured calls, on a connection that serves until it is closed."""

    def __init__(self, shop: Connection[Shop]) -> None:
        shop.serve()

        self.shop = shop
        self.get = partial(self.shop.query, Shop.get)
        self.close = self.shop.close

    def newest(self, number: int) -> object:
        return self.shop.query(Shop.newest, _email(number))

    def total(self, _: int) -> object:
        return self.shop.query(Shop.total)

    def fill(self, rows: int) -> None:
        for first in range(0, rows, _BATCH):
            self.place(first, min(_BATCH, rows - first))

    def place(self, first: int, size: int) -> None:
        orders = [Order(**fields_of(number)) for number in range(first, first + size)]
        self.shop.execute(Shop.place, first, orders)


class OrmStore:
    """The same calls on the ORM."""

    def __init__(self, url: str, *pragmas: str, **options: Any) -> None:
        self._engine = sa.create_engine(url, **options)
        for pragma in pragmas:
            sa.event.listen(self._engine, "connect", partial(self._set, pragma))
        _Base.metadata.create_all(self._engine)
        self.close = self._engine.dispose

    @staticmethod
    def _set(pragma: str, connection: Any, _: object) -> None:
        connection.execute(f"PRAGMA {pragma}")

    def fill(self, rows: int) -> None:
        orders = [{"number": one, **fields_of(one)} for one in range(rows)]
        with self._engine.begin() as connection:
            connection.execute(sa.insert(_Row), orders)

    def analyze(self) -> None:
        with self._engine.begin() as connection:
            connection.execute(sa.text("ANALYZE orders"))

    def get(self, number: int) -> object:
        with Session(self._engine) as session:
            return session.get_one(_Row, number)

    def newest(self, number: int) -> object:
        rows = sa.select(_Row).where(_Row.email == _email(number))
        with Session(self._engine) as session:
            return session.scalars(rows.order_by(_Row.number.desc()).limit(20)).all()

    def total(self, _: int) -> object:
        with Session(self._engine) as session:
            return sum(row.cents for row in session.scalars(sa.select(_Row)))

    def place(self, first: int, size: int) -> None:
        with Session(self._engine) as session:
            session.add_all(
                _Row(number=one, **fields_of(one)) for one in range(first, first + size)
            )
            session.commit()


def _ours(root: Path, backend: str = "file") -> ShopStore:
    config = NodeConfig(
        NodeSection(data_dir=root / "data"),
        state_machine=StateMachineSection(storage=backend),
        server=ServerSection(enabled=False),
    )
    return ShopStore(connect(Shop, config))


def _orm(root: Path, _: str = "") -> OrmStore:
    url = f"sqlite:///{root}/orm.sqlite?timeout=60"
    return OrmStore(url, "journal_mode = wal", "synchronous = full")


class _Caller:
    """The calls of one process."""

    def __init__(self, store: ShopStore | OrmStore) -> None:
        self.store = store
        self._firsts = count(os.getpid() << 32, _BATCH)

    def rate(self, kind: str, rows: int, round_s: float) -> float:
        """Return how many calls of a kind are made in a second."""
        size = _BATCH if kind == "load" else 1
        work: Callable[[int], object] = getattr(self.store, kind, None) or (
            lambda _: self.store.place(next(self._firsts), size)
        )
        calls, start = 0, time.perf_counter()
        while (took_s := time.perf_counter() - start) < round_s:
            work(random.randrange(rows))
            calls += 1
        return calls / took_s


def _serve(
    pipe: Pipe, kind: Callable[[Path, str], ShopStore | OrmStore], root: Path, backend: str
) -> None:
    caller = _Caller(kind(root, backend))
    caller.store.get(0)
    pipe.send(None)
    while work := pipe.recv():
        pipe.send(caller.rate(*work))
    caller.store.close()


@contextmanager
def _workers(number: int, *arguments: Any) -> Iterator[list[Pipe]]:
    """Yield pipes to new processes, once each has made a call."""
    context = multiprocessing.get_context("spawn")
    pipes = [context.Pipe() for _ in range(number)]
    processes = [context.Process(target=_serve, args=(theirs, *arguments)) for _, theirs in pipes]
    for process in processes:
        process.start()
    try:
        for ours, _ in pipes:
            ours.recv()
        yield [ours for ours, _ in pipes]
    finally:
        for ours, _ in pipes:
            ours.send(None)
        for process in processes:
            process.join()


def _rate_of(pipes: Sequence[Pipe], *work: object) -> float:
    for pipe in pipes:
        pipe.send(work)
    return float(sum(pipe.recv() for pipe in pipes))


def compare_calls(
    root: Path,
    backend: str,
    kinds: Sequence[str] = _KINDS,
    rows: int = _ROWS,
    round_s: float = _ROUND_S,
    rounds: int = ROUNDS,
) -> None:
    """Print the rates of each kind of call."""

    def here(caller: _Caller, kind: str) -> Program:
        return partial(caller.rate, kind, rows, round_s)

    def there(pipes: Sequence[Pipe], kind: str) -> Program:
        return partial(_rate_of, pipes, kind, rows, round_s)

    def report(kind: str, programs: dict[str, Program], peer: Program) -> None:
        titled = {f"{backend}, {rows} rows: {kind}, {name}": one for name, one in programs.items()}
        compare_each(titled, peer, _PEER, rounds)

    ours, orm = _Caller(_ours(root, backend)), _Caller(_orm(root))
    for caller in (ours, orm):
        caller.store.fill(rows)
    number = 8 if "eight" in kinds else 1
    with _workers(number, _ours, root, backend) as own, _workers(number, _orm, root, "") as other:
        for kind in kinds:
            if kind == "eight":
                report("write", {"8 workers": there(own, "write")}, there(other, "write"))
            else:
                programs = {"hosting": here(ours, kind), "second": there(own[:1], kind)}
                report(kind, programs, here(orm, kind))
    for caller in (ours, orm):
        caller.store.close()


def run(directory: Path) -> None:
    """Print all figures of `file`."""
    compare_calls(directory, "file")


def main() -> None:
    """Compare the calls that the command line names."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.orm", description=__doc__)
    parser.add_argument("--backends", nargs="+", default=_BACKENDS)
    parser.add_argument("--kinds", nargs="+", choices=_KINDS, default=_KINDS)
    parser.add_argument("--rows", type=int, default=_ROWS)
    parser.add_argument("--seconds", type=float, default=_ROUND_S, help="of each round")
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    with command_line(parser) as (directory, asked):
        for backend in asked.backends:
            (root := directory / backend).mkdir()
            compare_calls(root, backend, asked.kinds, asked.rows, asked.seconds, asked.rounds)


if __name__ == "__main__":
    main()
