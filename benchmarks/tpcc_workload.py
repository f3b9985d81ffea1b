"""The tables, business rules and inputs that both sides of `tpcc.py` share.

They are written from clauses 1, 2 and 4 of the TPC-C specification, for one warehouse. Money is in
cents, and taxes and discounts are in ten-thousandths.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, TypeAlias

from dengine_sm import Rejected

DISTRICTS = range(1, 11)
MIX = {"new_order": 45, "payment": 43, "order_status": 4, "delivery": 4, "stock_level": 4}
"""The share of each transaction, in percent."""
READS = "order_status", "stock_level"
_EPOCH = datetime(2030, 1, 1, tzinfo=UTC)
_SYLLABLES = "BAR", "OUGHT", "ABLE", "PRI", "PRES", "ESE", "ANTI", "CALLY", "ATION", "EING"


@dataclass(kw_only=True)
class _Addressed:
    street_1: str
    street_2: str
    city: str
    state: str
    zip: str


@dataclass
class Warehouse(_Addressed):
    w: int
    name: str
    tax: int
    ytd: int


@dataclass
class District(_Addressed):
    w: int
    d: int
    name: str
    tax: int
    ytd: int
    next_o: int


@dataclass
class Customer(_Addressed):
    w: int
    d: int
    c: int
    first: str
    middle: str
    last: str
    phone: str
    since: datetime
    credit: str
    credit_limit: int
    discount: int
    balance: int
    ytd_payment: int
    payments: int
    deliveries: int
    data: str


@dataclass
class History:
    c_w: int
    c_d: int
    c: int
    w: int
    d: int
    at: datetime
    amount: int
    data: str


@dataclass
class Order:
    w: int
    d: int
    o: int
    c: int
    entered: datetime
    carrier: int | None
    line_count: int
    all_local: bool


@dataclass
class NewOrder:
    w: int
    d: int
    o: int


@dataclass
class Line:
    w: int
    d: int
    o: int
    n: int
    i: int
    supply_w: int
    delivered: datetime | None
    quantity: int
    amount: int
    dist_info: str


@dataclass
class Item:
    i: int
    image: int
    name: str
    price: int
    data: str


@dataclass
class Stock:
    w: int
    i: int
    quantity: int
    ytd: int
    orders: int
    remotes: int
    data: str
    dist_1: str
    dist_2: str
    dist_3: str
    dist_4: str
    dist_5: str
    dist_6: str
    dist_7: str
    dist_8: str
    dist_9: str
    dist_10: str


TABLES: dict[str, tuple[Any, str]] = {
    "warehouses": (Warehouse, "w"),
    "districts": (District, "wd"),
    "customers": (Customer, "wdc"),
    "history": (History, ""),
    "orders": (Order, "wdo"),
    "new_orders": (NewOrder, "wdo"),
    "lines": (Line, "wdon"),
    "items": (Item, "i"),
    "stock": (Stock, "wi"),
}
"""The record of each table, and the fields of its key, each of which is one letter."""

Row: TypeAlias = Warehouse | District | Customer | History | Order | NewOrder | Line | Item | Stock
Wanted: TypeAlias = list[tuple[int, int]]
"""The item and the quantity of each line."""
Taken: TypeAlias = tuple[str, int, str, int]
Placed: TypeAlias = tuple[int, str, str, int, list[Taken]]
Paid: TypeAlias = tuple[int, str, str, str, str, int, str]
Status: TypeAlias = tuple[int, str, int, int, int | None, list[tuple[int, int, int, int, bool]]]
Call: TypeAlias = tuple[str, tuple[Any, ...]]


class UnknownItem(Rejected):
    """One new order in a hundred names no item in its last line, and is rolled back."""


def take(stock: Stock, item: Item, quantity: int) -> Taken:
    """Take an item from the stock, and return what the order shows of it."""
    stock.quantity += -quantity if stock.quantity >= quantity + 10 else 91 - quantity
    stock.ytd += quantity
    stock.orders += 1
    brand = "B" if "ORIGINAL" in item.data and "ORIGINAL" in stock.data else "G"
    return item.name, stock.quantity, brand, quantity * item.price


def placed(
    o: int, warehouse: Warehouse, district: District, customer: Customer, taken: list[Taken]
) -> Placed:
    """Return the result of a new order."""
    rate = (10_000 - customer.discount) * (10_000 + warehouse.tax + district.tax)
    return o, customer.last, customer.credit, sum(one[3] for one in taken) * rate // 10**8, taken


def pay(warehouse: Warehouse, district: District, customer: Customer, amount: int) -> Paid:
    """Book a payment, and return its result."""
    warehouse.ytd += amount
    district.ytd += amount
    customer.balance -= amount
    customer.ytd_payment += amount
    customer.payments += 1
    data = ""
    if customer.credit == "BC":
        note = f"{customer.c} {customer.d} {customer.w} {district.d} {district.w} {amount} "
        data = customer.data = (note + customer.data)[:500]
    cities = warehouse.city, district.city, customer.city
    return customer.c, customer.first, *cities, customer.balance, data[:200]


def status(customer: Customer, order: Order, lines: Iterable[Line]) -> Status:
    """Return the result of an order status."""
    shown = [(x.i, x.supply_w, x.quantity, x.amount, x.delivered is not None) for x in lines]
    return customer.c, customer.first, customer.balance, order.o, order.carrier, shown


def deliver(
    order: Order, lines: Iterable[Line], customer: Customer, carrier: int, at: datetime
) -> None:
    """Book the delivery of one order."""
    order.carrier = carrier
    for line in lines:
        line.delivered = at
        customer.balance += line.amount
    customer.deliveries += 1


class Inputs(random.Random):
    """The initial rows and the calls, which depend only on the scale; 1 is as specified."""

    def __init__(self, scale: float) -> None:
        super().__init__(1)
        self._items = max(100, round(100_000 * scale))
        self._customers = max(30, round(3000 * scale))
        self._names = self._customers // 3

    def _skewed(self, mask: int, low: int, high: int, shift: int = 123) -> int:
        """Return the specification's NURand."""
        return ((self.randint(0, mask) | self.randint(low, high)) + shift) % (high - low + 1) + low

    def _text(self, low: int, high: int) -> str:
        return self.randbytes(high // 2 + 1).hex()[: self.randint(low, high)]

    def _branded(self) -> str:
        text = self._text(26, 50)
        return f"{text[:9]}ORIGINAL{text[17:]}" if self.random() < 0.1 else text

    def _address(self) -> dict[str, str]:
        long = {name: self._text(10, 20) for name in ("street_1", "street_2", "city")}
        return long | {"state": self._text(2, 2), "zip": f"{self.randrange(10_000):04}11111"}

    def population(self) -> Iterator[Row]:
        """Yield the initial rows."""
        n, text, ytd = self.randint, self._text, 1000 * self._customers
        yield Warehouse(1, text(6, 10), n(0, 2000), 10 * ytd, **self._address())
        for i in range(1, self._items + 1):
            yield Item(i, n(1, 10_000), text(14, 24), n(100, 10_000), self._branded())
            infos = [text(24, 24) for _ in DISTRICTS]
            yield Stock(1, i, n(10, 100), 0, 0, 0, self._branded(), *infos)
        for d in DISTRICTS:
            next_o = self._customers + 1
            yield District(1, d, text(6, 10), n(0, 2000), ytd, next_o, **self._address())
            yield from self._district(1, d)

    def _district(self, w: int, d: int) -> Iterator[Row]:
        n, text, ids = self.randint, self._text, range(1, self._customers + 1)
        for c in ids:
            last = _name(c - 1 if c <= self._names else self._skewed(255, 0, self._names - 1, 50))
            person = text(8, 16), "OE", last, text(16, 16), _EPOCH, "GC" if n(0, 9) else "BC"
            account = 5_000_000, n(0, 5000), -1000, 1000, 1, 0, text(300, 500)
            yield Customer(w, d, c, *person, *account, **self._address())
            yield History(w, d, c, w, d, _EPOCH, 1000, text(12, 24))
        for o, c in enumerate(self.sample(ids, len(ids)), 1):
            is_new, count = o > len(ids) * 7 // 10, n(5, 15)
            yield Order(w, d, o, c, _EPOCH, None if is_new else n(1, 10), count, True)
            for number in range(1, count + 1):
                rest = (None, 5, n(1, 999_999)) if is_new else (_EPOCH, 5, 0)
                yield Line(w, d, o, number, n(1, self._items), w, *rest, text(24, 24))
            if is_new:
                yield NewOrder(w, d, o)

    def deck(self, shares: dict[str, int], times: int) -> list[Call]:
        """Return shuffled calls: of each kind, some times its share."""
        kinds = [kind for kind, share in shares.items() for _ in range(share * times)]
        self.shuffle(kinds)
        return [(kind, (1, *self._arguments(kind))) for kind in kinds]

    def _arguments(self, kind: str) -> tuple[Any, ...]:
        n = self.randint
        d, c = n(1, 10), self._skewed(1023, 1, self._customers)
        at = _EPOCH + timedelta(seconds=n(1, 10**6))
        who = _name(self._skewed(255, 0, self._names - 1)) if n(1, 100) <= 60 else c
        wanted = [(self._skewed(8191, 1, self._items), n(1, 10)) for _ in range(n(5, 15))]
        if n(1, 100) == 1:
            wanted[-1] = self._items + 1, 1
        return {
            "new_order": (d, c, wanted, at),
            "payment": (d, who, n(100, 500_000), at),
            "order_status": (d, who),
            "delivery": (n(1, 10), at),
            "stock_level": (d, n(10, 20)),
        }[kind]


def _name(number: int) -> str:
    return "".join(_SYLLABLES[int(digit)] for digit in f"{number:03}")
