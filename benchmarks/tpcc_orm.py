"""The peer of `tpcc.py`: the five transactions on SQLAlchemy's ORM.

Each has a `Session`, locks what it changes, and flushes once. A new order reads its items and their
stock in one statement each, the stock level is counted in SQL, and loading is a bulk insert.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable
from datetime import datetime
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import Session, registry

from benchmarks import tpcc_workload as tpcc

_COLUMNS = {"int": sa.BigInteger, "str": sa.Text, "bool": sa.Boolean, "datetime": sa.DateTime(True)}
_registry = registry()


def _mapped(name: str) -> Any:
    """Return a mapped class with the fields and the constructor of a table's record."""
    record, key = tpcc.TABLES[name]
    columns: list[Any] = [
        sa.Column(one.name, _COLUMNS[str(one.type).removesuffix(" | None")])  # type: ignore[arg-type]  # classes and an instance
        for one in dataclasses.fields(record)
    ]
    columns += [
        sa.PrimaryKeyConstraint(*key) if key else sa.Column("id", sa.Integer, primary_key=True)
    ]
    model = type(record.__name__, (), {"__init__": record.__init__})
    _registry.map_imperatively(
        model, sa.Table(name, _registry.metadata, *columns, sqlite_with_rowid=not key)
    )
    return model


Warehouse, District, Customer, History, Order, NewOrder, Line, Item, Stock = map(
    _mapped, tpcc.TABLES
)
_TABLES = _registry.metadata.tables
sa.Index("by_name", Customer.w, Customer.d, Customer.last, Customer.first)
sa.Index("by_customer", Order.w, Order.d, Order.c, Order.o)


class _Wholesale(Session):
    """The methods of `tpcc_machine.Wholesale`."""

    def new_order(self, w: int, d: int, c: int, wanted: tpcc.Wanted, at: datetime) -> tpcc.Placed:
        district, taken = self.get_one(District, (w, d), with_for_update=True), []
        o = district.next_o
        district.next_o += 1
        self.add_all([Order(w, d, o, c, at, None, len(wanted), True), NewOrder(w, d, o)])
        ids = [i for i, _ in wanted]
        items = {one.i: one for one in self.scalars(sa.select(Item).where(Item.i.in_(ids)))}
        found = sa.select(Stock).where(Stock.w == w, Stock.i.in_(ids)).order_by(Stock.i)
        stocks = {one.i: one for one in self.scalars(found.with_for_update())}
        for n, (i, quantity) in enumerate(wanted, 1):
            if i not in items:
                raise tpcc.UnknownItem
            taken.append(tpcc.take(stocks[i], items[i], quantity))
            rest = quantity, taken[-1][3], getattr(stocks[i], f"dist_{d}")
            self.add(Line(w, d, o, n, i, w, None, *rest))
        warehouse, customer = self.get_one(Warehouse, w), self.get_one(Customer, (w, d, c))
        return tpcc.placed(o, warehouse, district, customer, taken)

    def _customer(self, w: int, d: int, who: int | str, lock: bool | None = None) -> Any:
        if isinstance(who, str):
            found = sa.select(Customer.c).filter_by(w=w, d=d, last=who)
            ids = self.scalars(found.order_by(Customer.first)).all()
            who = ids[(len(ids) - 1) // 2]
        return self.get_one(Customer, (w, d, who), with_for_update=lock)

    def _lines(self, order: Any) -> Iterable[Any]:
        found = sa.select(Line).filter_by(w=order.w, d=order.d, o=order.o)
        return self.scalars(found.order_by(Line.n)).all()

    def payment(self, w: int, d: int, who: int | str, amount: int, at: datetime) -> tpcc.Paid:
        warehouse = self.get_one(Warehouse, w, with_for_update=True)
        district = self.get_one(District, (w, d), with_for_update=True)
        customer, data = self._customer(w, d, who, True), f"{warehouse.name}    {district.name}"
        self.add(History(w, d, customer.c, w, d, at, amount, data))
        return tpcc.pay(warehouse, district, customer, amount)

    def order_status(self, w: int, d: int, who: int | str) -> tpcc.Status:
        customer = self._customer(w, d, who)
        found = sa.select(Order).filter_by(w=w, d=d, c=customer.c)
        order = self.scalars(found.order_by(Order.o.desc()).limit(1)).one()
        return tpcc.status(customer, order, self._lines(order))

    def delivery(self, w: int, carrier: int, at: datetime) -> list[tuple[int, int]]:
        done = []
        for d in tpcc.DISTRICTS:
            found = sa.select(NewOrder).filter_by(w=w, d=d).order_by(NewOrder.o)
            if oldest := self.scalar(found.limit(1).with_for_update()):
                self.delete(oldest)
                order = self.get_one(Order, (w, d, oldest.o))
                customer = self._customer(w, d, order.c, True)
                tpcc.deliver(order, self._lines(order), customer, carrier, at)
                done.append((d, order.o))
        return done

    def stock_level(self, w: int, d: int, threshold: int) -> int:
        o = self.scalars(sa.select(District.next_o).filter_by(w=w, d=d)).one()
        items = sa.select(Line.i).filter_by(w=w, d=d).where(Line.o.between(o - 20, o - 1))
        low = Stock.w == w, Stock.i.in_(items), Stock.quantity < threshold
        return self.scalars(sa.select(sa.func.count()).where(*low)).one()

    def load(self, name: str, rows: list[tpcc.Row]) -> None:
        self.execute(_TABLES[name].insert(), [vars(row) for row in rows])


def _configure_sqlite(connection: Any, _: object) -> None:
    connection.isolation_level = None  # the driver would begin only at the first write
    for pragma in "journal_mode = wal", "synchronous = full":
        connection.execute(f"PRAGMA {pragma}")


def _begin_in_sqlite(connection: Any) -> None:
    statement = connection.get_execution_options().get("begin", "BEGIN IMMEDIATE")
    connection.connection.driver_connection.execute(statement)


class OrmStore:
    """The calls, on SQLite or PostgreSQL; a read sees one state, as our queries do."""

    def __init__(self, url: str) -> None:
        self._engine = sa.create_engine(url)
        if url.startswith("sqlite"):
            sa.event.listen(self._engine, "connect", _configure_sqlite)
            sa.event.listen(self._engine, "begin", _begin_in_sqlite)
            self._reader = self._engine.execution_options(begin="BEGIN")
        else:
            self._reader = self._engine.execution_options(isolation_level="REPEATABLE READ")
        _registry.metadata.create_all(self._engine)
        self.close = self._engine.dispose

    def call(self, kind: str, *arguments: Any) -> Any:
        engine = self._reader if kind in tpcc.READS else self._engine
        with (
            _Wholesale(engine, autoflush=False, expire_on_commit=False) as session,
            session.begin(),
        ):
            return getattr(session, kind)(*arguments)

    def analyze(self) -> None:
        with self._engine.begin() as connection:
            connection.exec_driver_sql("ANALYZE")

    def rows(self, name: str) -> Iterable[Any]:
        with self._reader.connect() as connection:
            return connection.execute(_TABLES[name].select()).all()
