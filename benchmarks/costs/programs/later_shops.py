"""Two later versions of the shop: one with a new index, and one with a migration."""

from dataclasses import dataclass
from datetime import date
from decimal import Decimal

from shop import Order

from dengine_sm import Machine, Table, migration, table


class Indexed(Machine, data_name="Shop"):
    orders: Table[int, Order] = table(indexes=["email", "day"])


@dataclass
class OrderWithAmount:
    amount: Decimal


@dataclass
class OrderInCents:
    email: str
    day: date
    cents: int


class Migrated(Machine, data_name="Shop"):
    orders: Table[int, OrderInCents] = table(indexes=["email"])

    @migration("orders.amount", fills="orders.cents")
    def to_cents(self, key: int, old: OrderWithAmount) -> None:
        self.orders[key].cents = int(old.amount * 100)
