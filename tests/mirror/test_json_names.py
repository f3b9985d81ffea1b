"""Which views read a name that the JSON of a column has lost."""

from contextlib import closing

import pytest

from dengine_sm._mirror.json_names import readers
from dengine_sm._mirror.sqlite import Sqlite


@pytest.mark.parametrize(
    ("query", "is_reader"),
    [
        ("json_extract(line.value, '$.total') FROM orders, json_each(lines) line", True),
        ("-- the shop's revenue\n json_extract(\"lines\", '$[0].total') FROM orders", True),
        ("json_extract(lines, '$[0].total2'), json_extract(tax, '$.total') FROM orders", False),
        ("lines, 'total' AS total FROM orders", False),
    ],
)
def test_a_path_belongs_to_its_column(lite, query, is_reader):
    lite.sql("CREATE TABLE orders (lines, tax)", f"CREATE VIEW mine AS SELECT {query}")

    with closing(Sqlite(lite.where)) as database:
        found = readers(database, "orders", {"lines": {"total"}, "tax": set()})

    assert found == ({"orders.lines.total": "view mine"} if is_reader else {})
