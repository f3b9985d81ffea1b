"""The migrations of the guide and of the recipe, deployed on one another's data."""

import re
from decimal import Decimal
from pathlib import Path

import pytest
from recipes import migrations
from recipes.migrations import (
    FineShop,
    MovedShop,
    MovingShop,
    NetShop,
    OldInvoice,
    OldShop,
    TaxShop,
)
from support.applications import program
from support.migrations import deployed

from dengine_sm import Machine, Table

PAGE = Path(__file__).parents[2] / "docs/applications/deploy.md"


class DiscountShop(Machine, data_name="Shop"):
    invoices: Table[int, OldInvoice]
    discounts: dict[int, Decimal]


@pytest.fixture(scope="module")
def guide():
    return program(*re.findall(r"(?s)```python\n(.*?)```", PAGE.read_text()))


def with_invoices(cls, count=1):
    shop = cls()
    for _ in range(count):
        shop.invoices.add(OldInvoice(Decimal("29.50")))
    return shop


def after(shop, *releases):
    for cls in releases:
        found = deployed(cls, shop.__scope__.commit())
        assert found.warnings == []
        shop = found.machine
    return shop


def test_amounts_become_cents(guide):
    assert after(with_invoices(OldShop), guide.Shop).cents(1) == 2950


def test_the_recipe_starts_on_the_oldest_data(capsys):
    migrations.main()

    assert capsys.readouterr().out == "29500\n"


def test_a_migration_passes_its_values_to_the_next(guide):
    old = with_invoices(OldShop)

    assert after(old, FineShop).invoices[1].mills == 29500
    assert after(old, guide.Shop, FineShop).invoices[1].mills == 29500


def test_a_migration_adjusts_what_a_newer_one_fills():
    oldest = with_invoices(DiscountShop)
    oldest.discounts[1] = Decimal(2)

    assert after(oldest, NetShop).invoices[1].cents == 2750
    assert after(with_invoices(OldShop), NetShop).invoices[1].cents == 2950


def test_the_backfill_can_be_repeated(guide):
    shop = after(with_invoices(OldShop, 1001), guide.Shop, TaxShop)

    assert [shop.backfill() for _ in range(3)] == [1000, 1, 0]
    assert {one.tax for one in shop.invoices.values()} == {590}


@pytest.mark.parametrize("moves", [0, 1, 2])
def test_a_moved_table_keeps_its_rows_and_reuses_no_key(moves):
    shop = after(with_invoices(OldShop, 1001), MovingShop)
    assert [shop.move() for _ in range(moves)] == [1000, 1][:moves]
    assert shop.cents(1) == shop.cents(1001) == 2950
    del shop.invoices[shop.issue(OldInvoice(Decimal(1)))]

    bills = after(shop, MovedShop).bills

    assert [one.cents for one in bills.values()] == [2950] * 1001
    assert bills.next_key() == 1003
