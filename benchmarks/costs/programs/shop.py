"""The `Machine` of the measured programs."""

from dataclasses import dataclass
from datetime import date
from decimal import Decimal

from dengine_sm import Machine, Table, command, query, table


@dataclass
class Order:
    email: str
    day: date
    amount: Decimal


ANY_ORDER = Order("someone@example.org", date(2030, 1, 1), Decimal(1))


class Shop(Machine):
    orders: Table[int, Order] = table(indexes=["email"])

    @command
    def put(self, number: int, order: Order) -> None:
        self.orders[number] = order

    @command
    def put_page(self, orders: dict[int, Order]) -> None:
        self.orders.update(orders)

    @query
    def get(self, number: int) -> Order | None:
        return self.orders.get(number)
