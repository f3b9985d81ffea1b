"""`dengine-sm mirror` as a service: its arguments, signals and outages, names and values."""

import json
import shlex
import sys
import tempfile
from datetime import timedelta
from pathlib import Path

import pytest
from mirror.destinations import Destination, serving
from support.applications import program
from support.cli import cli
from support.logs import LOGS, LogServer
from support.migrations import OLD, served, shop
from support.polling import until
from support.ports import free_port
from support.postgres import new_server
from support.variants import usually

from dengine_sm import NodeBuilder, NodeConfig, SimpleStateMachine, connect
from dengine_sm.config import NodeSection

VISITS = "SELECT value FROM visits"


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        ("x.sqlite", 2, "Missing option '--target'"),
        ("x.sqlite --target missing/", 3, "does not exist"),
        ("x.sqlite --target 127.0.0.1:1", 3, "name the service's directory or log"),
        ("x.sqlite --target data/STATE", 3, "dengine-sm export FILE"),
        ("x.sqlite --target data/ --schema a", 2, "--schema is only for PostgreSQL"),
        ("data --target data/", 3, "expected the path of an SQLite file"),
        ("missing/x.sqlite --target data/", 4, "cannot create"),
        ("data/STATE --target data/", 3, "not a database"),
        ("mysql://me:hunter2@127.0.0.1/x --target data/", 3, "observed 'mysql://...'"),
        ("'host=127.0.0.1 password=hunter2' --target data/", 3, "expected the path of a file"),
        ("postgresql://me:hunter2%00@127.0.0.1/x --target data/", 3, "a NUL character"),
        ("postgresql://me:hunter2@127.0.0.1/x?pgbouncer=2 --target data/", 3, "true or false"),
    ],
)
def test_a_wrong_argument_is_refused(words, code, text, old, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    output = cli("mirror", *shlex.split(words), code=code).output

    assert text in output
    assert "hunter2" not in output
    assert [one.name for one in tmp_path.iterdir()] == ["data"]


def test_postgresql_needs_the_extra(data, monkeypatch):
    monkeypatch.delitem(sys.modules, "dengine_sm._mirror.postgres", False)
    monkeypatch.setitem(sys.modules, "psycopg", None)

    assert "[mirror]" in cli("mirror", "postgresql://127.0.0.1/x", "--target", data, code=3).output


async def test_a_key_value_store_is_refused(lite, data):
    async with NodeBuilder(NodeConfig(node=NodeSection(data_dir=data))).build():
        pass

    assert "a key-value store; copy it with 'dengine-sm export'" in lite.once(data, code=3)
    assert not lite.where.exists()


class Echo(SimpleStateMachine):
    def apply(self, command):
        return command

    def query(self, query):
        return query

    def save(self, path):
        path.touch()

    def load(self, path):
        pass


def test_a_custom_state_machine_is_refused(lite, data):
    with connect(Echo, data) as echo, echo.serve():
        echo.execute(b"1")

    assert "a custom state machine; give it a query" in lite.once(data, code=3)


def test_another_database_stays_unchanged(lite, data, old):
    lite.sql("CREATE TABLE mine (x)")
    before = lite.where.read_bytes()

    assert "is no mirror, and has the table 'mine'" in lite.once(data, "--replace", code=3)
    assert [one.read_bytes() for one in data.parent.glob("copy*")] == [before]


def test_names_stay_data(copy, data):
    odd, long = '"; DROP TABLE t; --%s $1 ?', "é" * 40
    names = [odd, "_id", "xmin", "name", "Name", f"{long}1", f"{long}2"]
    records = f"from typing import *\nRow = TypedDict('Row', dict.fromkeys({names}, int))"
    code = shop("t: list[Row]; t_pkey: int = 0; sqlite_t: int = 0", records)
    served(code, data, f"self.t.append(dict(zip({names}, range(7))))")
    copy.once(data)
    served(code, data, "self.t[0] = {name: self.t[0][name] + 1 for name in reversed(self.t[0])}")

    copy.once(data)

    system = "xmin_2" if copy.schema else "xmin"
    assert copy.columns("t")[:7] == ["_id", "key", odd, "_id_2", system, "name", "Name_2"]
    assert copy.sql("SELECT * FROM t")[0][2:] == (1, 2, 3, 4, 5, 6, 7)


@pytest.mark.slow
def test_postgresql_gets_every_value_and_each_change_is_logged_once(postgres, data, caplog):
    head = "from datetime import *\nfrom decimal import Decimal"
    fields = "a: list[datetime]; b: list[timedelta]; c: list[tuple[int, float]]; d: list[str]"
    values = """
west, east = timezone(-timedelta(hours=5)), timezone(timedelta(hours=5))
self.a = [datetime.min.replace(tzinfo=east), datetime.max.replace(tzinfo=west)]
self.b = [timedelta.max, timedelta.min, -timedelta(40_000, 1, 1)]
self.c = [(10**400, 1.5)]
self.d = ["a\\0", "\\0"]
"""
    served(shop(fields, head), data, values)

    postgres.once(data)

    def column(table, cast=""):
        return [one for (one,) in postgres.sql(f"SELECT value{cast} FROM {table} ORDER BY key")]

    assert column("a", "::text") == ["0001-12-31 19:00:00+00 BC", "10000-01-01 04:59:59.999999+00"]
    assert column("b") == [timedelta.max, timedelta.min, -timedelta(40_000, 1, 1)]
    assert column("c") == [[10**400, 1.5]]
    assert column("d") == ["a\ufffd", "\ufffd"]
    assert [caplog.text.count(f" {table}.value: ") for table in "abcd"] == [0, 0, 0, 1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hint", "value", "cause"),
    [
        ("Decimal", "Decimal('1E+200000')", "overflows numeric"),
        ("Decimal", "Decimal('1E-20000')", "overflows numeric"),
        ("tuple[int]", "(10**140_000,)", "overflows numeric"),
        ("float", "2**53 + 1", "declare the field as `int | float`"),
    ],
)
def test_postgresql_refuses_a_number_that_it_would_change(postgres, data, hint, value, cause):
    code = shop(f"a: Table[int, {hint}]", "from decimal import Decimal")
    served(code, data, f"self.a[77] = {value}")

    output = postgres.once(data, code=3)

    assert cause in output
    assert "the row with key 77" in output
    if hint == "float":
        served(shop("a: Table[int, int | float]"), data)
    else:
        served(code, data, "del self.a[77]")
    postgres.once(data)
    assert postgres.sql("SELECT value FROM a") == [(2**53 + 1,)] * (hint == "float")


@pytest.mark.slow
def test_the_logs_database_can_hold_the_mirror_but_not_its_schema(postgres):
    served(program(OLD), url := f"{postgres.where}?sslmode=disable&schema=shop", "self.visits = 4")
    wrong = postgres.where.replace("@", "?hunter2@")

    assert "another schema" in cli("mirror", url, "--target", url, code=3).output
    assert "hunter2" not in cli("mirror", wrong, "--target", url, code=3).output
    cli("mirror", url, "--schema", postgres.schema, "--target", url, "--once")
    assert postgres.sql(VISITS) == [(4,)]


@pytest.mark.slow
@pytest.mark.parametrize("log", usually(LOGS, "postgres"))
def test_it_outlasts_a_restart_of_the_servers_and_stops_at_sigterm(log, lite, tmp_path):
    with LogServer(log, tmp_path) as server, serving(program(OLD), server.url) as do:
        copy = lite.enter_context(Destination(server.url, "mirror")) if log == "postgres" else lite
        process = copy.start(server.url, "--json")
        assert json.loads(process.stdout.readline())["position"]

        with server.down():
            pass
        copy.wait_for(do("self.visits = 4"), process)
        last = copy.about("heartbeat")
        until(lambda: copy.about("heartbeat") > last, interval_s=0.3)  # It is idle again.
        process.terminate()

        assert (process.wait(), copy.sql(VISITS)) == (0, [(4,)])
        logged = [*map(json.loads, process.stderr)]
        assert logged[-1]["message"] == "stopped"
        assert "asyncio" not in {one["logger"] for one in logged}


@pytest.mark.slow
def test_it_repeats_the_commits_that_a_failover_of_the_destination_has_lost(lite, data, old):
    first, second = (Path(lite.enter_context(tempfile.TemporaryDirectory())) for _ in range(2))
    primary = new_server(first, free_port())
    standby = type(primary)(second, free_port())
    lite.callback(primary.stop)
    lite.callback(standby.stop)
    primary.start()
    copy = lite.enter_context(Destination(primary.dsn(standby), "mirror"))
    copy.follow(data)
    standby.create(primary)
    with serving(old, data) as do:
        do("self.visits = 4")
        copy.catch_up()
        primary.stop()
        standby.start()
        do("self.customers.clear()")
        until(lambda: "cannot open the destination" in copy.step())

        standby.promote()
        copy.catch_up()

    assert (copy.sql(VISITS), copy.sql("SELECT * FROM customers")) == ([(4,)], [])
