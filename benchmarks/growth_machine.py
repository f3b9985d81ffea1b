"""The shop of `growth.py`, and two later versions of it, for `dengine-sm plan` to import."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta

from dengine_sm import Machine, Part, Table, after_commit, command, query, table, task


@dataclass
class Order:
    """About 180 bytes."""

    reference: str
    email: str
    cents: int
    note: str


@dataclass
class GiftOrder(Order):
    is_gift: bool = False


def reference_of(number: int) -> str:
    """Return a text that no other order has, and that sorts in no relation to the number."""
    return f"{number * 0x9E3779B97F4B % 2**48:012x}"


@task(retry_delay=timedelta(days=30), max_retry_delay=timedelta(days=30))
def send_invoice(number: int) -> None:
    raise ConnectionError(f"no mail server takes invoice {number}")


class _Calls(Part):
    @command
    def place(self, first: int, count: int = 1) -> None:
        for number in range(first, first + count):
            email = f"customer{number % 5000}@example.org"
            self.orders[number] = Order(reference_of(number), email, number, "x" * 110)

    @command
    def leave_jobs(self, count: int) -> None:
        """Leave tasks and timers for `status` to count."""
        for number in range(count):
            after_commit(send_invoice, number)
            self.call_later(timedelta(days=30), _Calls.place, number)

    @query
    def get(self, number: int) -> Order:
        return self.orders[number]


class Shop(_Calls, Machine):
    orders: Table[int, Order] = table(indexes=["email"])


class ShopWithField(_Calls, Machine, data_name="Shop"):
    orders: Table[int, GiftOrder] = table(indexes=["email"])


class ShopWithIndex(_Calls, Machine, data_name="Shop"):
    orders: Table[int, Order] = table(indexes=["email"], unique=["reference"])

    @command
    def count_of(self, reference: str) -> int:
        return self.orders.index("reference").find(reference).count()
