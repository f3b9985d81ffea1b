"""A lookup that mixes up `float` and `Decimal` is refused, instead of missing its row."""

import math
from dataclasses import dataclass
from decimal import Decimal

import pytest
from support.applications import replayed

from dengine_sm import CommandFailed, Machine, Table, query, table

PRICE = Decimal("4.99")


@dataclass(frozen=True)
class Item:
    price: Decimal
    offer: Decimal | int | None = PRICE
    either: Decimal | float = 4.99
    weight: float = 4.99
    history: tuple[Decimal, ...] = (PRICE,)


class Shop(Machine):
    items: Table[int, Item] = table(
        indexes=["price", "offer", "either", "weight", "history", ("weight", "price")]
    )
    by_price: Table[Decimal, int]
    by_pair: Table[tuple[str, Decimal], int]

    def __init__(self):
        super().__init__()
        self.items[1] = Item(PRICE)
        self.by_price[PRICE] = self.by_pair["tea", PRICE] = 1

    @query
    def finds(self, code: str, number: Decimal | float) -> bool:
        return bool(eval(code, globals() | {"self": self, "number": number}))


@pytest.mark.parametrize(
    "code",
    [
        "self.items.index('price').find(number)",
        "self.items.index('price').range(number)",
        "self.items.index('offer').find(number)",
        "self.items.index('history').find((number,))",
        "self.items.index('weight', 'price').find(4.99, number)",
        "self.items.index('weight', 'price').range((4.99, number))",
        "self.by_price.get(number)",
        "number in self.by_price",
        "number in self.by_price.range().keys()",
        "self.by_price.range(number)",
        "('tea', number) in self.by_pair",
        "self.by_pair.find('tea', number)",
    ],
)
def test_a_float_among_decimals_is_refused(code):
    shop = Shop()

    assert shop.finds(code, PRICE)
    with pytest.raises(CommandFailed, match="a float is looked up among Decimal values"):
        shop.finds(code, 4.99)
    assert not replayed(lambda: shop.finds(code, 4.99))


def test_a_decimal_that_equals_no_float_is_refused_among_floats():
    weights = Shop().items.index("weight")

    assert weights.range(Decimal("4.5"))
    with pytest.raises(TypeError, match="a Decimal is looked up among float values"):
        weights.find(PRICE)


def test_an_integer_an_infinity_and_an_allowed_float_are_looked_up():
    items = Shop().items

    assert items.index("price").range(4, math.inf)
    assert items.index("either").find(4.99)
