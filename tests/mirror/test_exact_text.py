"""The second columns in SQLite, which have exact texts, and the copies of the format before."""

from contextlib import closing

import pytest
from mirror.destinations import Destination, serving
from releases.processes import RELEASE_0_14, unpacked
from support.cli import cli
from support.migrations import served, shop

from dengine_sm._mirror import follower

HEAD = """
from datetime import *
from decimal import Decimal
from typing import Annotated
from pydantic import RootModel

class Cost(RootModel[Decimal]):
    pass

@dataclass
class Money:
    amount: Decimal
"""
MASK = "*" * 10
NEAR = "0.10000000000000000001", "0.10000000000000000002"
PRICES = "self.prices[1] = Decimal('99.25'); self.prices[2] = Decimal('1007.50')"


@pytest.fixture(params=["export", "mirror"])
def written(request, lite, data):
    """Return a function that writes the data with one of the two commands."""

    def write():
        flags = ["--once"] * (request.param == "mirror")
        lite.notes = cli(request.param, lite.where, "--target", data, *flags).stderr
        return lite

    return write


def test_a_decimal_has_both_columns_in_each_place(written, data):
    places = {
        "single: Decimal = Decimal(0)": "self.single = PRICE",
        "optional: Decimal | None = None": "self.optional = PRICE",
        "items: list[Decimal]": "self.items.append(PRICE)",
        "members: set[Decimal]": "self.members.add(PRICE)",
        "numbers: list[int | Decimal]": "self.numbers.append(PRICE)",
        "mixed: list[str | Decimal]": "self.mixed.append(PRICE)",
        "roots: list[Cost]": "self.roots.append(Cost(PRICE))",
        "records: Table[int, Money]": "self.records.add(Money(PRICE))",
        "keys: dict[Decimal, int]": "self.keys[PRICE] = 1",
        "pairs: Table[tuple[Decimal, int], int]": "self.pairs[PRICE, 2] = 1",
        "nested: list[dict[Decimal, Money]]": "self.nested.append({PRICE: Money(PRICE)})",
    }
    code = shop("; ".join(places), f"{HEAD}\nPRICE = Decimal('5.00')")
    served(code, data, "; ".join(places.values()))

    sql = written().sql

    columns = dict.fromkeys(["single", "optional", "items", "members"], "value")
    columns |= dict.fromkeys(["numbers", "mixed", "roots"], "value")
    for table, column in (columns | {"records": "amount", "keys": "key"}).items():
        assert sql(f"SELECT {column} / 2, {column}_exact FROM {table}") == [(2.5, "5.00")], table
    assert sql("SELECT count(*) FROM items WHERE value = '5.0' AND value < '10'") == [(1,)]
    assert sql("SELECT key, key_exact FROM pairs") == [("[5.0, 2]", '["5.00", 2]')]
    assert sql("SELECT value, value_exact FROM nested") == [
        ('{"5.00": {"amount": 5.0}}', '{"5.00": {"amount": "5.00"}}')
    ]


def test_the_text_of_every_decimal_is_exact(written, data):
    texts = ["NaN", "-sNaN7", "-Infinity", "1E+999999", "1E-999999", "-0.00", str(2**53 + 1), *NEAR]
    served(shop("a: list[Decimal]", HEAD), data, f"self.a = [*map(Decimal, {texts})]")

    rows = written().sql("SELECT value, value_exact FROM a ORDER BY key")

    numbers = [None, None, float("-inf"), 1.7976931348623157e308, 5e-324, 0, 2**53, 0.1, 0.1]
    assert rows == [*zip(numbers, texts, strict=True)]


def test_a_field_keeps_the_name_of_a_second_column(written, data, caplog):
    record = "@dataclass\nclass Row:\n    price: Decimal\n    Price_exact: int"
    served(shop("a: list[Row]", HEAD + record), data, "self.a.append(Row(Decimal('1.50'), 7))")

    copy = written()

    assert copy.sql("SELECT price, price_exact, price_exact_2 FROM a") == [(1.5, 7, "1.50")]
    assert "the exact text of 'price' is the column 'price_exact_2'" in copy.notes + caplog.text


def test_a_secret_is_masked_in_both_columns(written, data):
    record = """
@dataclass
class Row:
    pay: Annotated[Decimal, Secret]
    big: Annotated[int, Secret]
    all: Annotated[Money, Secret]
@dataclass
class Outer:
    row: Row
"""
    fields = "a: Table[Annotated[Decimal, Secret], Row]; b: list[Outer]"
    row = "Row(Decimal('7654.32'), 7654 * 10**30, Money(Decimal('7654.32')))"
    fill = f"self.a[Decimal('7654.32')] = {row}; self.b.append(Outer({row}))"
    served(shop(fields, HEAD + record), data, fill)

    copy = written()

    columns = 'key, key_exact, pay, pay_exact, big, "all", all_exact'
    assert copy.sql(f"SELECT {columns} FROM a") == [(MASK,) * 7]
    assert "7654" not in str(copy.sql("SELECT * FROM a, b"))


def test_a_revealed_decimal_is_a_number(lite, data):
    served(shop("a: list[Annotated[Decimal, Secret]]", HEAD), data, "self.a = [Decimal('1.50')]")

    cli("export", lite.where, "--target", data, "--reveal-secrets")

    assert lite.sql("SELECT value, value_exact FROM a") == [(1.5, "1.50")]


def test_a_new_mark_erases_the_exact_texts(lite, data):
    fill = "self.a = [Decimal('7654.3210')]; self.b = [7654_3210 * 10**30]"
    served(shop("a: list[Decimal]; b: list[int]", HEAD), data, fill)
    lite.once(data)
    served(shop("a: list[Annotated[Decimal, Secret]]; b: list[Annotated[int, Secret]]", HEAD), data)

    lite.once(data)

    assert lite.sql("SELECT a.value_exact, b.value_exact FROM a, b") == [(MASK, None)]
    assert not lite.has_trace_of("7654.3210")
    assert not lite.has_trace_of("76543210")


def test_a_widened_field_gets_the_texts_of_its_old_rows(lite, data):
    served(shop("a: list[int]"), data, "self.a = [5, 2**53 + 1]")
    lite.once(data)
    served(shop("a: list[Decimal]", HEAD), data, "self.a.append(Decimal('1.50'))")

    lite.once(data)

    rows = lite.sql("SELECT value, value_exact FROM a ORDER BY value")
    assert rows == [(1.5, "1.50"), (5, "5"), (2**53, str(2**53 + 1))]


@pytest.mark.parametrize("container", ["Table", "dict"])
def test_keys_that_round_to_one_number_stay_two_rows(lite, data, container):
    with serving(shop(f"a: {container}[Decimal, int]", HEAD), data) as do:
        lite.follow(data)
        do(*(f"self.a[Decimal('{key}')] = {number}" for number, key in enumerate(NEAR)))
        lite.catch_up()
        assert lite.sql("SELECT key, key_exact FROM a ORDER BY value") == [(0.1, k) for k in NEAR]

        do(f"del self.a[Decimal('{NEAR[0]}')]")
        lite.catch_up()

    assert lite.sql("SELECT key_exact, value FROM a") == [(NEAR[1], 1)]


def test_a_unique_index_can_tell_near_decimals_apart(lite, data):
    code = shop("a: Table[Decimal, Money] = table(unique=['amount'])", HEAD)
    served(code, data)
    lite.once(data)
    lite.sql("CREATE UNIQUE INDEX mine ON a (amount)")
    served(code, data, f"for key in map(Decimal, {NEAR}): self.a[key] = Money(key)")
    assert f"the row with key '{NEAR[1]}'" in lite.once(data, code=3)

    lite.sql("DROP INDEX mine", "CREATE UNIQUE INDEX mine ON a (amount, amount_exact)")
    lite.once(data)

    assert lite.sql("SELECT count(*) FROM a") == [(2,)]


def test_a_rare_value_adds_its_second_column_for_good(lite, data):
    code = shop("a: list[int]; b: list[float]")
    query = "SELECT value, value_exact FROM a ORDER BY value"
    with serving(code, data) as do:
        do("self.a = [1]; self.b = [0.5]")
        lite.follow(data)
        assert lite.columns("a") == ["_id", "key", "value"]
        lite.sql("UPDATE b SET value = 7")

        do("self.a.append(-2**70); self.b.append(float('nan'))")
        lite.catch_up()
    lite.close()

    assert lite.sql(query) == [(-(2.0**70), str(-(2**70))), (1, None)]
    assert lite.sql("SELECT value, value_exact FROM b ORDER BY key") == [(7, None), (None, "NaN")]

    served(code, data, "self.a.pop()")
    lite.once(data, "--replace")
    assert lite.sql(query) == [(1, None)]


def test_a_removed_field_is_not_taken_for_a_second_column(lite, data):
    record = "@dataclass\nclass Row:\n    size: int\n    "
    served(shop("a: list[Row]", record + "size_exact: str"), data)
    lite.once(data)
    served(shop("a: list[Row]", record + "__dropped__ = ('size_exact',)"), data)

    lite.once(data)

    assert lite.columns("a") == ["_id", "key", "size"]


def test_second_columns_count_towards_the_limit_of_columns(written, data):
    wide = "Wide = TypedDict('Wide', {f'f{n}': Decimal for n in range(1000)}, total=False)"
    code = shop("a: list[Wide]", f"{HEAD}\nfrom typing import TypedDict\n{wide}")
    served(code, data, "self.a.append({'f7': Decimal('1.50')})")

    assert written().sql("SELECT value, value_exact FROM a") == [('{"f7": 1.5}', '{"f7": "1.50"}')]


def test_the_earlier_format_is_never_shown_as_following(lite, data, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    served(shop("prices: Table[int, Decimal]", HEAD), data, PRICES)
    lite.once(data)
    lite.sql("UPDATE _mirror SET format = 'mirror/1'")
    monkeypatch.setattr(follower, "replica_at", interrupt)

    lite.once(data, code=130)

    assert lite.sql("SELECT format, status FROM _mirror") == [("mirror/1", "copying")]


@pytest.mark.slow
def test_a_copy_of_0_14_is_copied_again(data, tmp_path):
    release = unpacked(tmp_path, RELEASE_0_14)
    code = shop("prices: Table[int, Decimal]", HEAD)
    served(code, data, f"{PRICES}; self.prices[3] = Decimal('99.250')")
    with closing(Destination(tmp_path / "copy.sqlite")) as copy:
        words = *copy.words, "--target", data, "--once"
        release.run("-m", "dengine_sm.cli", *words).check_returncode()
        copy.sql(
            "CREATE UNIQUE INDEX mine ON prices (value)",
            "CREATE VIEW dearest AS SELECT key FROM prices ORDER BY value DESC LIMIT 1",
            "CREATE TABLE own AS SELECT 7",
        )

        # As numbers, two prices are equal, so the copy stays as it is.
        assert "mine" in copy.once(data, code=3)
        assert copy.sql("SELECT format, status FROM _mirror") == [("mirror/1", "copying")]
        served(code, data, "del self.prices[3]")

        copy.once(data)

        assert copy.sql("SELECT format, status FROM _mirror") == [("mirror/3", "following")]
        assert copy.objects() == {"prices", "mine", "dearest", "own"}
        assert copy.sql("SELECT * FROM dearest, own") == [(2, 7)]


def test_a_view_on_a_removed_name_within_the_exact_json_warns(lite, data):
    def deploy(fields):
        records = f"{HEAD}\n@dataclass\nclass Bill: net: Decimal; {fields}"
        served(shop("bills: list[Bill | None]", records), data)
        lite.once(data)

    deploy("tax: Decimal")
    lite.sql("CREATE VIEW taxes AS SELECT json_extract(value_exact, '$.tax') FROM bills")

    deploy("__dropped__ = ('tax',)")

    assert "bills.value_exact.tax is no longer a field" in lite.about("warning")
