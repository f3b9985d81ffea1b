"""What a mirror does at a restart, a deploy, a purge and a restore, and beside a user's objects."""

import secrets
import shutil

import pytest
from mirror.destinations import serving
from support.applications import program
from support.cli import cli
from support.migrations import DROP, NEW, OLD, edited, served
from support.polling import until

from dengine_sm import ConfigError
from dengine_sm._mirror import sqlite
from dengine_sm._mirror.tables import MirroredField
from dengine_sm.application._runtime import maintenance

STREETS = "SELECT street FROM customers ORDER BY key"
BOTH, MASKED = [("1 Elm",), ("2 Oak",)], [("**********",)] * 2
MARK = "street: str", "street: __import__('typing').Annotated[str, Secret]"
WIDEN = "visits: int = 0", "visits: float = 0"
ADD = "street: str", "street: str; floor: int = 3"
VERSION_2 = """
class Shop(Shop, version=2):
    customers: Table[int, str]

    @staticmethod
    def convert_customers(old: Customer) -> str:
        return old.street
"""


@pytest.fixture
def private():
    return secrets.token_hex()


def test_a_restart_copies_only_the_changes(copy, data, old):
    copy.once(data)
    copy.sql("UPDATE customers SET street = 'not copied again' WHERE key = 1")
    with serving(old, data) as do:
        index = do("self.customers[2].street = 'moved'")
        printed = copy.once(data, "--json")

    assert copy.sql(STREETS) == [("not copied again",), ("moved",)]
    assert f'{{"position": {index}}}' in printed
    about = copy.sql("SELECT format, machine, version, status, time <= heartbeat FROM _mirror")
    assert about == [("mirror/1" if copy.schema else "mirror/3", "Shop", 1, "following", True)]


def test_the_heartbeat_advances_only_while_the_source_is_there(copy, data, old):
    copy.follow(data)
    first = copy.about("heartbeat")
    until(lambda: copy.step() or copy.about("heartbeat") > first, interval_s=0.1)
    away = data.rename(data.with_name("away"))
    until(copy.step)
    last = copy.about("heartbeat")

    assert all(copy.step() for _ in range(5))
    assert copy.about("heartbeat") == last
    away.rename(data)
    copy.catch_up()
    assert copy.about("heartbeat") > last


def test_indexes_and_views_outlast_deploys(copy, data, old, caplog):
    copy.follow(data)
    copy.sql("CREATE INDEX by_street ON customers (street)", "CREATE INDEX mine ON visits (value)")
    copy.sql("CREATE VIEW names AS SELECT name FROM customers")

    served(edited(NEW, WIDEN), data, "self.visits = 0.5")
    copy.catch_up()

    assert copy.objects() == {"customers", "addresses", "visits", "by_street", "mine", "names"}
    assert copy.sql("SELECT value FROM addresses ORDER BY key") == BOTH
    assert copy.sql("SELECT name, value FROM names, visits") == [("n", 0.5)] * 2
    assert copy.sql(STREETS) == [(None,)] * 2
    assert "customers.street is no longer a field, but stays empty for index" in caplog.text
    copy.close()
    copy.sql("DROP INDEX by_street")
    copy.once(data)
    assert copy.columns("customers") == ["_id", "key", "name"]


def test_a_removed_table_stays_empty_for_a_view(copy, data, old):
    copy.once(data)
    copy.sql("CREATE VIEW mine AS SELECT * FROM visits")

    served(edited(OLD, ("visits: int = 0", ""), ("(Machine", "(Machine, dropped=['visits']")), data)
    copy.once(data)

    assert copy.sql("SELECT * FROM mine") == []


def test_a_table_that_the_user_has_dropped_returns(copy, data, old):
    copy.once(data)
    copy.sql("DROP TABLE customers")

    copy.once(data)

    assert copy.sql(STREETS) == BOTH


def test_the_old_copy_stays_during_a_conversion(copy, data, old, monkeypatch):
    copy.follow(data)
    before = copy.sql("SELECT position, heartbeat FROM _mirror")
    with monkeypatch.context() as patch:
        patch.setattr(maintenance, "convert", lambda *_: None)
        served(new := program(OLD, VERSION_2), data)

    assert copy.step() == "the service to convert its data to version 2"
    assert copy.sql("SELECT position, heartbeat FROM _mirror") == before
    assert (copy.about("status"), copy.sql(STREETS)) == ("converting", BOTH)
    with serving(new, data):
        copy.catch_up()
    assert (copy.about("version"), copy.sql("SELECT value FROM customers ORDER BY key")) == (
        2,
        BOTH,
    )


def test_the_deletion_of_a_dropped_field_does_not_stop_it(copy, data, old, monkeypatch):
    copy.follow(data)
    monkeypatch.setattr(maintenance, "convert", lambda *_: None)

    served(edited(OLD, ("street: str", ""), DROP), data, "self.customers.add(Customer('m'))")

    assert copy.step() == ""
    assert [row[1:] for row in copy.sql("SELECT * FROM customers")] == [
        (1, "n"),
        (2, "n"),
        (3, "m"),
    ]


@pytest.mark.parametrize("record", ["Customer", "Client"])
def test_a_mark_erases_and_outlasts_a_rollback_and_replace(copy, data, old, private, record):
    served(old, data, f"self.customers[1].street = {private!r}")
    copy.follow(data)
    with serving(edited(OLD, MARK, ("Customer", record)), data) as do:
        do()
    served(old, data)
    copy.catch_up()
    copy.close()
    served(old, data, f"self.customers[2].street = {private!r}")
    copy.once(data)

    assert copy.sql(STREETS) == MASKED
    assert not copy.has_trace_of(private)
    copy.once(data, "--replace")
    assert copy.sql(STREETS) == MASKED


@pytest.mark.parametrize("is_running", [True, False])
def test_a_purge_erases_files_and_statistics(copy, data, old, private, is_running):
    with serving(old, data) as do:
        do(f"for _ in range(50): self.customers.add(Customer('n', {private!r}))")
        copy.follow(data)
        copy.sql("CREATE INDEX mine ON customers (street)", "ANALYZE customers")
        if not is_running:
            copy.close()
        assert copy.has_trace_of(private)
        do("self.customers.clear()")

        assert "mirrors" in cli("purge", "--target", data, "--yes").output
        copy.catch_up() if is_running else copy.once(data)

    assert not copy.has_trace_of(private)
    assert (copy.about("status"), copy.sql(STREETS)) == ("following", [])


def test_an_erasure_waits_for_a_reader_while_changes_arrive(copy, data, old, private, monkeypatch):
    async def keep_the_log(*_):
        """Only the purge's own entry tells the mirror of it then."""

    monkeypatch.setattr("dengine_sm._tools.purge._delete_up_to", keep_the_log)
    monkeypatch.setattr(sqlite, "_ATTEMPTS", 1)
    with serving(old, data) as do:
        do(f"self.customers[1].street = {private!r}")
        copy.follow(data)
        with copy.transaction("SELECT * FROM _mirror"):
            do("del self.customers[1]")
            cli("purge", "--target", data, "--yes")
            assert "transaction" in copy.step()
            do("self.customers[2].street = 'moved'")
            assert "to erase old values" in copy.step()
            assert (copy.about("status"), copy.sql(STREETS)) == ("erasing", [("moved",)])
            assert "transaction" in copy.about("warning")
            copy.close()

        copy.once(data)

    assert (copy.about("status"), copy.about("warning")) == ("following", None)
    assert not copy.has_trace_of(private)


@pytest.mark.parametrize("commands", [0, 20])
def test_a_restored_source_needs_replace(copy, data, old, commands):
    shutil.copytree(data, backup := data.with_name("backup"))
    with serving(old, data) as do:
        for _ in range(8):
            do("self.customers.clear()")
        copy.follow(data)
    shutil.rmtree(data)
    backup.rename(data)

    with serving(old, data) as do:
        do(*[""] * commands)
        with pytest.raises(ConfigError, match=r"as after a restore; .* --replace"):
            copy.catch_up()

    assert copy.sql(STREETS) == []
    assert copy.about("warning").startswith("stopped: ")
    copy.once(data, "--replace")
    assert (copy.sql(STREETS), copy.about("warning")) == (BOTH, None)


def test_another_source_is_refused(copy, data, old):
    copy.once(data)
    other = shutil.copytree(data, data.with_name("other"))

    assert f"is a mirror of Shop in the directory {data}, not" in copy.once(other, code=3)


def test_a_second_mirror_is_refused(copy, data, old):
    copy.follow(data)

    assert "has another mirror" in copy.once(data, "--replace", code=5)


def test_a_table_of_the_user_is_never_replaced(copy, data, old):
    copy.once(data)
    copy.sql("CREATE TABLE addresses AS SELECT 7 AS mine")
    served(program(NEW), data)

    assert "'addresses', which the mirror has not created" in copy.once(data, "--replace", code=3)
    assert copy.sql("SELECT * FROM addresses") == [(7,)]


def test_a_unique_index_in_the_way_is_named(copy, data, old):
    copy.once(data)
    copy.sql("CREATE UNIQUE INDEX one_each ON customers (street)")
    served(old, data, "self.visits = 1; self.customers[2].street = '1 Elm'")

    assert "one_each" in copy.once(data, code=3)
    assert (copy.sql(STREETS), copy.sql("SELECT value FROM visits")) == (BOTH, [(0,)])


def test_an_index_whose_expression_fails_is_named(copy, data, old):
    served(old, data, "for one in self.customers.values(): one.street = '1'")
    copy.once(data)
    copy.sql(
        f"CREATE INDEX mine ON customers (({'street::int' if copy.schema else 'json(street)'}))"
    )
    served(edited(OLD, MARK), data)

    assert "mine" in copy.once(data, code=3).partition("your objects on 'customers'")[2]


def test_a_table_that_the_user_has_replaced_is_theirs(copy, data, old):
    copy.follow(data)
    copy.sql("DROP TABLE visits", "CREATE TABLE visits AS SELECT 7 AS value")

    served(edited(OLD, ("visits: int = 0", ""), ("(Machine", "(Machine, dropped=['visits']")), data)
    copy.catch_up()

    assert copy.sql("SELECT value FROM visits") == [(7,)]


def test_deploys_that_undo_each_other_arrive_together(lite, data, old):
    lite.once(data)
    served(edited(OLD, ADD), data)
    with serving(edited(OLD, ("name: str", "name: str; __dropped__ = ('floor',)")), data) as do:
        do("", "", "self.customers[1].street = 'moved'")

    lite.once(data)

    assert lite.sql(STREETS) == [("moved",), ("2 Oak",)]


def test_a_column_can_give_way_to_one_in_another_case(lite, data, old):
    lite.once(data)
    served(edited(OLD, ("street: str", "Street: str = 'new'"), DROP), data)

    lite.once(data)

    assert lite.sql(STREETS) == [("new",)] * 2


def test_an_interrupted_first_copy_is_erased(lite, data, old, private, monkeypatch):
    def interrupted(field, all_rows=MirroredField.all_rows):
        yield from all_rows(field)
        raise KeyboardInterrupt

    served(old, data, f"for _ in range(9): self.customers.add(Customer('n', {private!r} * 9000))")
    lite.sql("PRAGMA journal_mode = WAL")
    with lite.connect() as reader:
        reader.execute("SELECT * FROM sqlite_master").fetchall()  # The WAL stays, as after a kill.
        with monkeypatch.context() as patch:
            patch.setattr(MirroredField, "all_rows", interrupted)
            patch.setattr(sqlite, "_SIZES", ["cache_size=10"])  # The rows overflow into the WAL.
            patch.setattr(sqlite, "_ATTEMPTS", 0)  # A killed mirror does not empty the WAL.
            lite.once(data, code=130)
        assert lite.has_trace_of(private)
        served(old, data, "self.customers.clear()")

        lite.follow(data)

        assert not lite.has_trace_of(private)


def test_a_restored_directory_needs_no_node(lite, data, old):
    cli("restore", data, "--target", restored := data.with_name("restored"))

    lite.once(restored)

    assert lite.sql(STREETS) == BOTH


def test_a_later_format_is_refused(copy, data, old):
    copy.once(data)
    copy.sql("UPDATE _mirror SET format = 'mirror/4'")

    assert "observed ['mirror/4']" in copy.once(data, "--replace", code=4)


def test_a_deleted_file_is_written_again(lite, data, old):
    lite.follow(data)
    lite.where.unlink()
    served(old, data)

    lite.catch_up()

    assert lite.sql(STREETS) == BOTH
    assert {one.stat().st_mode & 0o777 for one in data.parent.glob("copy*")} == {0o600}


@pytest.mark.slow
def test_a_view_on_a_retyped_column_is_named(postgres, data, old):
    postgres.once(data)
    postgres.sql("CREATE VIEW mine AS SELECT value FROM visits")
    served(edited(OLD, WIDEN), data)

    assert f"view {postgres.schema}.mine" in postgres.once(data, code=3)
    assert postgres.sql("SELECT * FROM mine") == [(0,)]


@pytest.mark.slow
def test_no_foreign_key_deletes_rows_of_the_user(postgres, data, old):
    postgres.once(data)
    postgres.sql("CREATE TABLE notes (about bytea REFERENCES customers ON DELETE CASCADE)")
    postgres.sql("INSERT INTO notes SELECT _id FROM customers")
    served(old, data, "self.customers[2].street = 'moved'")

    assert "notes_about_fkey" in postgres.once(data, code=3)
    assert postgres.sql("SELECT count(*) FROM notes") == [(2,)]


@pytest.mark.slow
def test_a_new_column_waits_for_a_reader_without_holding_a_lock(postgres, data, old):
    postgres.follow(data)
    served(edited(OLD, ADD), data)

    with postgres.transaction(STREETS) as reader:
        waiting = f"the transaction of process {reader.info.backend_pid}, to alter a table"
        assert [postgres.step(), postgres.step()] == [waiting] * 2
        assert (postgres.about("status"), postgres.sql(STREETS)) == ("copying", BOTH)
    postgres.catch_up()

    assert postgres.sql("SELECT floor FROM customers") == [(3,)] * 2


def test_a_trigger_that_rolls_back_is_named(lite, data, old):
    lite.once(data)
    lite.sql("CREATE TRIGGER mine INSERT ON visits BEGIN SELECT RAISE(ROLLBACK, 'no'); END")
    served(old, data, "self.visits = 1")

    assert "trigger mine" in lite.once(data, code=3)


@pytest.mark.slow
def test_an_erasure_outlasts_a_table_that_is_dropped_meanwhile(postgres, data, old):
    postgres.follow(data)
    with postgres.transaction("SELECT 1"):
        served(edited(OLD, MARK), data)
        assert "to erase" in postgres.step()
        postgres.sql("DROP TABLE visits")

    postgres.catch_up()

    assert postgres.sql(STREETS) == MASKED
