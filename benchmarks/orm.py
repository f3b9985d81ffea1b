"""`connect` against SQLAlchemy's ORM on SQLite: in the hosting process, and in a second one.

Both hold 50,000 orders of about 200 bytes with one index, and sync each commit. The ORM has SQLite
in WAL mode with `synchronous=full`, and a `Session` for each call. Needs the `bench` extra.
"""

from __future__ import annotations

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

import psutil
import sqlalchemy as sa
from pydantic import BaseModel
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from benchmarks.measure import compare
from dengine_sm import Connection, Machine, NodeConfig, Table, command, connect, query, table
from dengine_sm.config import NodeSection, ServerSection, StateMachineSection

_ROWS, _CUSTOMERS, _BATCH, _ROUND_S = 50_000, 500, 1000, 0.5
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
    """The measured calls, on a connection."""

    def __init__(self, shop: Connection[Shop]) -> None:
        self.shop = shop
        self.get = partial(self.shop.query, Shop.get)
        self.close = self.shop.close

    def newest(self, number: int) -> object:
        return self.shop.query(Shop.newest, _email(number))

    def total(self, _: int) -> object:
        return self.shop.query(Shop.total)

    def place(self, first: int, size: int) -> None:
        orders = [Order(**fields_of(number)) for number in range(first, first + size)]
        self.shop.execute(Shop.place, first, orders)


class OrmStore:
    """The same calls on the ORM."""

    def __init__(self, url: str, *pragmas: str) -> None:
        self._engine = sa.create_engine(url)
        for pragma in pragmas:
            sa.event.listen(self._engine, "connect", partial(self._set, pragma))
        _Base.metadata.create_all(self._engine)
        self.close = self._engine.dispose

    @staticmethod
    def _set(pragma: str, connection: Any, _: object) -> None:
        connection.execute(f"PRAGMA {pragma}")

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

    def rate(self, kind: str) -> float:
        """Return how many calls of a kind are made in a second."""
        size = _BATCH if kind == "load" else 1
        work: Callable[[int], object] = getattr(self.store, kind, None) or (
            lambda _: self.store.place(next(self._firsts), size)
        )
        calls, start = 0, time.perf_counter()
        while (took_s := time.perf_counter() - start) < _ROUND_S:
            work(random.randrange(_ROWS))
            calls += 1
        return calls / took_s


def _serve(
    pipe: Pipe, kind: Callable[[Path, str], ShopStore | OrmStore], root: Path, backend: str
) -> None:
    start = time.perf_counter()
    caller = _Caller(kind(root, backend))
    caller.store.get(0)
    pipe.send((time.perf_counter() - start, psutil.Process().memory_info()))
    while work := pipe.recv():
        pipe.send(caller.rate(work))
    caller.store.close()


@contextmanager
def _workers(number: int, *arguments: Any) -> Iterator[tuple[list[Pipe], list[Any]]]:
    """Yield pipes to new processes, and the time and memory that their first calls took."""
    context = multiprocessing.get_context("spawn")
    pipes = [context.Pipe() for _ in range(number)]
    processes = [context.Process(target=_serve, args=(theirs, *arguments)) for _, theirs in pipes]
    for process in processes:
        process.start()
    try:
        yield [ours for ours, _ in pipes], [ours.recv() for ours, _ in pipes]
    finally:
        for process, (ours, _) in zip(processes, pipes, strict=True):
            ours.send(None)
            process.join()


def _rate_of(pipes: Sequence[Pipe], kind: str) -> float:
    for pipe in pipes:
        pipe.send(kind)
    return float(sum(pipe.recv() for pipe in pipes))


def fill(store: ShopStore | OrmStore, start: int, stop: int) -> None:
    for first in range(start, stop, _BATCH):
        store.place(first, _BATCH)


def compare_calls(root: Path, backend: str = "file", kinds: Sequence[str] = ()) -> None:
    """Print the rates of each kind of call; the writes come last, because they add rows."""
    ours, orm = _Caller(_ours(root, backend)), _Caller(_orm(root))
    for caller in (ours, orm):
        fill(caller.store, 0, _ROWS)
    with _workers(8, _ours, root, backend) as (own, _), _workers(8, _orm, root, "") as (other, _):
        for kind in kinds or ("get", "newest", "total", "two", "write", "eight", "load"):
            title = f"{backend}: {kind}"
            if kind == "two":
                two, one = (partial(_rate_of, own[:number], "get") for number in (2, 1))
                compare(f"{backend}: get, two processes", two, one, "one process")
            elif kind == "eight":
                writers = (partial(_rate_of, pipes, "write") for pipes in (own, other))
                compare(f"{backend}: write, 8 workers", next(writers), next(writers), "ORM")
            else:
                peer = partial(orm.rate, kind)
                compare(f"{title}, in the host", partial(ours.rate, kind), peer, "ORM")
                compare(
                    f"{title}, in another process", partial(_rate_of, own[:1], kind), peer, "ORM"
                )
    for caller in (ours, orm):
        caller.store.close()


def report_second_process(root: Path, backend: str) -> None:
    """Print the time up to the result of the first query, and the memory that it does not share."""
    store, filled = _ours(root, backend), 0
    for rows in (100_000, 1_000_000):
        fill(store, filled, filled := rows)
        with _workers(1, _ours, root, backend) as (_, [(took_s, memory)]):
            own_mb = (memory.rss - getattr(memory, "shared", 0)) >> 20
            print(f"{backend}, {rows:,} rows: first call {took_s:.2f} s, {own_mb} MB", flush=True)
    store.close()


def run(directory: Path) -> None:
    """Print all figures, on `file` and on `lmdb`."""
    for measure in (compare_calls, report_second_process):
        for backend in ("file", "lmdb"):
            (root := directory / f"{measure.__name__}-{backend}").mkdir()
            measure(root, backend)
