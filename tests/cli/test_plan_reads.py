"""`plan` reads each row of its copy of the state once."""

from collections import Counter

from support.migrations import plan, served, shop

from dengine_sm._tools.application import past_rows
from dengine_sm._tools.application.past_rows import CachedRows, PastRows
from dengine_sm.application._model.scope import OwnRows

TABLE = "orders: Table[int, Order]"
MIGRATION = """
        @migration("orders.euros", fills="orders.cents")
        def to_cents(self, key: int, old: Old) -> None:
            self.orders[key].cents = old.euros * 100"""


def test_the_plan_of_a_migration_queries_each_row_once(tmp_path, monkeypatch):
    old = shop(TABLE, "@dataclass\nclass Order: euros: int")
    classes = "@dataclass\nclass Order: cents: int\n@dataclass\nclass Old: euros: int"
    served(old, tmp_path / "data", "for key in range(50): self.orders[key] = Order(key)")
    queries, get = Counter(), PastRows.get

    def count_and_get(rows, key):
        queries[key] += 1
        return get(rows, key)

    monkeypatch.setattr(PastRows, "get", count_and_get)
    plan(shop(TABLE + MIGRATION, classes), tmp_path / "data")

    of_fields = [count for key, count in queries.items() if key >= b"\x02"]
    assert len(of_fields) > 50
    assert {*of_fields} == {1}


def test_cached_rows_are_dropped_once_they_fill_the_cache():
    large = bytes(past_rows._CACHE_BYTES // 2)
    rows = OwnRows()
    rows.write({bytes([number]): large for number in range(10)})
    cached = CachedRows(rows)

    for number in range(10):
        assert cached.get(bytes([number])) == large
        assert len(cached._cached) <= 2

    assert cached.get(b"absent") is None
