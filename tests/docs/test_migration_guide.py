"""The releases in the guide on migrations, deployed on one another's data."""

import re
from decimal import Decimal
from pathlib import Path

import pytest
from support.applications import program
from support.migrations import deployed

PAGE = Path(__file__).parents[2] / "docs/applications/migrations.md"
EARLIER = """
class DiscountShop(Machine, data_name="Shop"):
    invoices: Table[int, OldInvoice]
    discounts: dict[int, Decimal]
"""


@pytest.fixture(scope="module")
def guide():
    return program(*re.findall(r"(?s)```python\n(.*?)```", PAGE.read_text()), EARLIER)


def with_invoices(guide, cls, count=1):
    shop = cls()
    for _ in range(count):
        shop.invoices.add(guide.OldInvoice(Decimal("29.50")))
    return shop


def after(shop, *releases):
    for cls in releases:
        found = deployed(cls, shop.__scope__.commit())
        assert found.warnings == []
        shop = found.machine
    return shop


def test_a_migration_passes_its_values_to_the_next(guide):
    old = with_invoices(guide, guide.OldShop)

    assert after(old, guide.FineShop).invoices[1].mills == 29500
    assert after(old, guide.Shop, guide.FineShop).invoices[1].mills == 29500


def test_a_migration_adjusts_what_a_newer_one_fills(guide):
    oldest = with_invoices(guide, guide.DiscountShop)
    oldest.discounts[1] = Decimal(2)

    assert after(oldest, guide.NetShop).invoices[1].cents == 2750
    assert after(with_invoices(guide, guide.OldShop), guide.NetShop).invoices[1].cents == 2950


def test_the_backfill_can_be_repeated(guide):
    shop = after(with_invoices(guide, guide.OldShop, 1001), guide.Shop, guide.TaxShop)

    assert [shop.backfill() for _ in range(3)] == [1000, 1, 0]
    assert {one.tax for one in shop.invoices.values()} == {590}


@pytest.mark.parametrize("moves", [0, 1, 2])
def test_a_moved_table_keeps_its_rows_and_reuses_no_key(guide, moves):
    shop = after(with_invoices(guide, guide.OldShop, 1001), guide.MovingShop)
    assert [shop.move() for _ in range(moves)] == [1000, 1][:moves]
    assert shop.cents(1) == shop.cents(1001) == 2950
    del shop.invoices[shop.issue(guide.OldInvoice(Decimal(1)))]

    bills = after(shop, guide.MovedShop).bills

    assert [one.cents for one in bills.values()] == [2950] * 1001
    assert bills.next_key() == 1003
