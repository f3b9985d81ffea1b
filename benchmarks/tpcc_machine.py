"""Our side of `tpcc.py`: the five transactions on a `Machine`."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from operator import attrgetter
from typing import Any

from benchmarks import tpcc_workload as tpcc
from dengine_sm import Machine, Table, command, connect, query, table


class Wholesale(Machine):
    """The nine tables."""

    warehouses: Table[int, tpcc.Warehouse]
    districts: Table[tuple[int, int], tpcc.District]
    customers: Table[tuple[int, int, int], tpcc.Customer] = table(
        indexes=[("w", "d", "last", "first")]
    )
    history: Table[int, tpcc.History]
    orders: Table[tuple[int, int, int], tpcc.Order] = table(indexes=[("w", "d", "c")])
    new_orders: Table[tuple[int, int, int], tpcc.NewOrder]
    lines: Table[tuple[int, int, int, int], tpcc.Line]
    items: Table[int, tpcc.Item]
    stock: Table[tuple[int, int], tpcc.Stock]

    @command
    def new_order(self, w: int, d: int, c: int, wanted: tpcc.Wanted, at: datetime) -> tpcc.Placed:
        """Store an order, and take its items from the stock."""
        district, taken = self.districts[w, d], []
        o = district.next_o
        district.next_o += 1
        self.orders[w, d, o] = tpcc.Order(w, d, o, c, at, None, len(wanted), True)
        self.new_orders[w, d, o] = tpcc.NewOrder(w, d, o)
        for n, (i, quantity) in enumerate(wanted, 1):
            if (item := self.items.get(i)) is None:
                raise tpcc.UnknownItem
            stock = self.stock[w, i]
            taken.append(tpcc.take(stock, item, quantity))
            rest = quantity, taken[-1][3], getattr(stock, f"dist_{d}")
            self.lines[w, d, o, n] = tpcc.Line(w, d, o, n, i, w, None, *rest)
        return tpcc.placed(o, self.warehouses[w], district, self.customers[w, d, c], taken)

    def _customer(self, w: int, d: int, who: int | str) -> tpcc.Customer:
        if isinstance(who, int):
            return self.customers[w, d, who]
        keys = [*self.customers.index("w", "d", "last", "first").find(w, d, who).keys()]
        return self.customers[keys[(len(keys) - 1) // 2]]

    @command
    def payment(self, w: int, d: int, who: int | str, amount: int, at: datetime) -> tpcc.Paid:
        """Book the payment of a customer, given a number or a last name."""
        warehouse, district = self.warehouses[w], self.districts[w, d]
        customer, data = self._customer(w, d, who), f"{warehouse.name}    {district.name}"
        self.history.add(tpcc.History(w, d, customer.c, w, d, at, amount, data))
        return tpcc.pay(warehouse, district, customer, amount)

    @query
    def order_status(self, w: int, d: int, who: int | str) -> tpcc.Status:
        """Return a customer's last order."""
        customer = self._customer(w, d, who)
        last = self.orders.index("w", "d", "c").find(w, d, customer.c, reverse=True).first()
        assert last is not None
        return tpcc.status(customer, last[1], self.lines.find(*last[0]).values())

    @command
    def delivery(self, w: int, carrier: int, at: datetime) -> list[tuple[int, int]]:
        """Deliver the oldest order of each district."""
        done = []
        for d in tpcc.DISTRICTS:
            if oldest := self.new_orders.find(w, d).first():
                del self.new_orders[oldest[0]]
                order, lines = self.orders[oldest[0]], self.lines.find(*oldest[0]).values()
                tpcc.deliver(order, lines, self.customers[w, d, order.c], carrier, at)
                done.append((d, order.o))
        return done

    @query
    def stock_level(self, w: int, d: int, threshold: int) -> int:
        """Count the items of a district's last 20 orders that are low in stock."""
        o = self.districts[w, d].next_o
        items = {line.i for line in self.lines.range((w, d, o - 20), (w, d, o)).values()}
        return sum(self.stock[w, i].quantity < threshold for i in items)

    @command
    def load(self, name: str, rows: list[tpcc.Row]) -> None:
        """Store some initial rows of a table."""
        target, fields = getattr(self, name), tpcc.TABLES[name][1]
        if fields:
            target.update(zip(map(attrgetter(*fields), rows), rows, strict=True))
        else:
            for row in rows:
                target.add(row)

    @query
    def dump(self, name: str) -> list[tpcc.Row]:
        """Return all rows of a table."""
        return [*getattr(self, name).values()]


class MachineStore:
    """The calls, on a connection to a directory or a URL."""

    def __init__(self, where: str) -> None:
        self._connection = connect(Wholesale, where, timeout_s=600)
        self._connection.serve()
        self.close = self._connection.close

    def call(self, kind: str, *arguments: Any) -> Any:
        run = self._connection.query if kind in tpcc.READS else self._connection.execute
        return run(getattr(Wholesale, kind), *arguments)

    def analyze(self) -> None:
        """Do nothing, since there is no query planner."""

    def rows(self, name: str) -> Iterable[Any]:
        return self._connection.query(Wholesale.dump, name)
