"""The column `_mirror.warning` for removed fields, and copies that other releases wrote."""

import re

import pytest
from mirror.destinations import serving
from releases.processes import LAST_RELEASE, unpacked
from support.applications import program
from support.migrations import NEW, OLD, edited, served, shop

from dengine_sm._mirror import sqlite
from dengine_sm._mirror.copy import Copy

pytestmark = pytest.mark.usefixtures("prompt")

NO_VISITS = ("visits: int = 0", ""), ("(Machine", "(Machine, dropped=['visits']")
VIEW = "CREATE VIEW streets AS SELECT street FROM customers"


def test_an_emptied_column_warns_until_its_view_is_corrected(copy, data, old, caplog):
    copy.follow(data)
    copy.sql(VIEW)
    assert copy.about("warning") is None

    served(program(NEW), data)
    assert [copy.step(), copy.step()] == ["", ""]

    assert "customers.street is no longer a field" in (warning := copy.about("warning"))
    assert "streets" in warning
    assert (copy.about("status"), caplog.text.count("stays empty")) == ("following", 1)

    corrected = "SELECT a.value AS street FROM customers c JOIN addresses a ON a.key = c.key"
    copy.sql("DROP VIEW streets", f"CREATE VIEW streets AS {corrected}")
    copy.step()

    assert (copy.about("warning"), copy.columns("customers")) == (None, ["_id", "key", "name"])


def test_no_commit_has_an_emptied_column_without_its_warning(copy, data, old, monkeypatch):
    def commit(self, commit=Copy.commit, **columns):
        seen.update(copy.sql("SELECT street IS NULL, warning IS NULL FROM customers, _mirror"))
        return commit(self, **columns)

    seen = set()
    copy.once(data)
    copy.sql(VIEW)
    served(program(NEW), data)
    monkeypatch.setattr(Copy, "commit", commit)

    for flags in ([], [], ["--replace"]):
        copy.once(data, *flags)

    assert seen == {(False, True), (True, False)}


@pytest.mark.parametrize("remedy", [[], ["DROP TABLE visits"]])
def test_an_emptied_table_warns_until_it_can_go(copy, data, old, remedy):
    copy.follow(data)
    copy.sql("CREATE VIEW mine AS SELECT count(*) FROM visits")
    served(edited(OLD, *NO_VISITS), data)
    copy.catch_up()
    assert "visits is no longer a field" in copy.about("warning")

    copy.sql("DROP VIEW mine", *remedy)
    copy.step()

    assert (copy.about("warning"), copy.objects()) == (None, {"customers"})


@pytest.mark.slow
def test_the_user_may_drop_an_emptied_column(postgres, data, old):
    postgres.follow(data)
    postgres.sql(VIEW)
    served(program(NEW), data)
    postgres.catch_up()

    postgres.sql("ALTER TABLE customers DROP street CASCADE")
    postgres.step()

    assert postgres.about("warning") is None


@pytest.mark.parametrize("can_drop", {False, sqlite._CAN_DROP_COLUMNS})
@pytest.mark.parametrize("name", ["street", '"street"'])
def test_sqlite_drops_a_column_after_the_view_of_a_view(
    lite, data, old, can_drop, name, monkeypatch
):
    monkeypatch.setattr(sqlite, "_CAN_DROP_COLUMNS", can_drop)
    lite.follow(data)
    lite.sql("CREATE VIEW a AS SELECT * FROM customers", f"CREATE VIEW b AS SELECT {name} FROM a")
    lite.sql("CREATE INDEX mine ON customers (name)")
    with serving(program(NEW), data) as do:
        lite.catch_up()
        do("self.customers[1].name = 'm'")
        lite.catch_up()
    assert "view b" in lite.about("warning")
    before = lite.sql("SELECT rowid, _id, key, name FROM customers")

    lite.sql("DROP VIEW b")
    lite.step()

    assert (lite.about("warning"), lite.sql("SELECT rowid, * FROM customers")) == (None, before)
    assert lite.objects() == {"customers", "addresses", "visits", "a", "mine"}


def test_a_generated_column_keeps_its_source(lite, data, old, monkeypatch):
    monkeypatch.setattr(sqlite, "_CAN_DROP_COLUMNS", False)
    lite.once(data)
    lite.sql('ALTER TABLE customers ADD size AS (length("street"))')
    served(program(NEW), data)

    lite.once(data)

    assert "a generated column" in lite.about("warning")


@pytest.mark.parametrize(("record", "column"), [("Order", "price"), ("Price | None", "value")])
def test_a_view_on_a_removed_name_within_json_warns(copy, data, record, column):
    def deploy(fields):
        records = f"@dataclass\nclass Price: {fields}\n@dataclass\nclass Order: price: Price"
        records += "; tax: tuple[int, ...]"
        served(shop(f"orders: Table[int, {record}]", records), data)

    def view(name):
        value = f"{column}->>'{name}'" if copy.schema else f"json_extract({column}, '$.{name}')"
        return f"CREATE VIEW revenue AS SELECT 'total' AS label, {value} AS total FROM staged"

    deploy("total: int")
    copy.once(data)
    copy.sql("CREATE VIEW staged AS SELECT * FROM orders", view("total"))
    deploy("total2: int = 0; __dropped__ = ('total',)")
    copy.once(data)
    deploy("total2: int = 0; tax: int = 0")
    copy.follow(data)
    assert f"orders.{column}.total is no longer a field" in copy.about("warning")

    copy.sql("DROP VIEW revenue", view("total2"))
    if column == "price":
        other = "tax->>'total'" if copy.schema else "json_extract(tax, '$.total')"
        copy.sql(f"CREATE VIEW taxes AS SELECT price, {other} FROM orders")
    if copy.schema:
        copy.sql("CREATE MATERIALIZED VIEW size AS SELECT count(*) FROM orders")
        with copy.transaction("SELECT 1") as refresh:
            refresh.execute("REFRESH MATERIALIZED VIEW size")
            assert (copy.step(), bool(copy.about("warning"))) == ("", True)
    copy.step()

    assert copy.about("warning") is None


@pytest.mark.slow
def test_an_upgrade_outlasts_a_refused_row(postgres, data):
    served(shop("amounts: list[int | float]"), data, "self.amounts = [1]")
    postgres.once(data)
    postgres.sql("ALTER TABLE _mirror DROP warning", "UPDATE amounts SET value = 2")
    postgres.sql("ALTER TABLE amounts ADD CONSTRAINT mine CHECK (value = 2)")
    postgres.once(data, code=3)
    postgres.sql("ALTER TABLE amounts DROP CONSTRAINT mine")

    postgres.once(data)

    assert postgres.sql("SELECT value, warning FROM amounts, _mirror") == [(1, None)]


@pytest.mark.slow
def test_the_user_adds_the_column_to_a_published_copy(postgres, data, old, caplog):
    postgres.once(data)
    postgres.sql(
        "ALTER TABLE _mirror DROP warning", "CREATE PUBLICATION mine FOR TABLE _mirror", VIEW
    )
    served(program(NEW), data)
    postgres.follow(data)
    assert "warning" not in postgres.columns("_mirror")

    postgres.sql(re.search("run (.*) on each subscriber", caplog.text)[1])
    postgres.step()

    assert "customers.street" in postgres.about("warning")


@pytest.mark.slow
def test_a_reader_delays_only_the_new_column(postgres, data, old):
    postgres.once(data)
    postgres.sql("ALTER TABLE _mirror DROP warning")
    served(old, data, "self.visits = 4")

    with postgres.transaction("TABLE _mirror"):
        postgres.follow(data)
        assert postgres.sql("SELECT value FROM visits") == [(4,)]
    postgres.step()

    assert postgres.about("warning") is None


@pytest.mark.slow
def test_a_copy_of_0_10_is_resumed_in_turns_with_the_last_release(postgres, data, tmp_path_factory):
    def mirror_of(commit):
        words = *copy.words, "--target", data, "--once"
        unpacked(scratch, commit).run("-m", "dengine_sm.cli", *words).check_returncode()

    copy = postgres
    scratch = tmp_path_factory.mktemp("release")
    code = shop("notes: Table[int, str]; amounts: list[int | float]")
    served(code, data, "self.notes.add('a'); self.notes.add('b'); self.amounts = [2**60]")
    mirror_of("d7f0e3a")
    copy.sql("UPDATE notes SET value = 'not copied again' WHERE key = 1")

    for text, run in [("c", lambda: copy.once(data)), ("d", lambda: mirror_of(LAST_RELEASE))] * 2:
        served(code, data, f"self.notes[2] = {text!r}")
        run()

        assert copy.sql("SELECT value FROM notes ORDER BY key") == [("not copied again",), (text,)]
        assert copy.sql("SELECT CAST(value AS text) FROM amounts") == [(str(2**60),)]
        assert copy.about("warning") is None
