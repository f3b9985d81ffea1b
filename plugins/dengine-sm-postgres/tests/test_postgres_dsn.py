"""Connection strings, as people type them."""

from __future__ import annotations

import asyncio
import subprocess

import pytest
from dengine_sm_postgres import PostgresLogOptions
from dengine_sm_postgres._connection import connect
from dengine_sm_postgres._local import programs
from dengine_sm_postgres._store import PostgresStore
from psycopg import pq

from dengine_sm import ConfigError
from dengine_sm._bundled.postgres_dsn import options_of, servers_of


@pytest.mark.parametrize(
    ("typed", "uri"),
    [
        ("host = db port = 5 user = me", "postgresql://me@db:5"),
        (r"user=me password='a \'b\\' host=db", "postgresql://me:a%20'b%5C@db"),
        ("host=/run/postgresql\r\n", "postgresql://%2Frun%2Fpostgresql"),
    ],
)
def test_pairs_follow_the_rules_of_libpq(typed, uri):
    assert servers_of(uri) == servers_of(typed)


@pytest.mark.parametrize(
    ("typed", "advice"),
    [
        ("host=db;user=me;password=secret", "separated by spaces"),
        ("host=db user= password=secret", "separated by spaces"),
        ("host=db password='secret", "key=value pairs"),
        ("postgresql://me:secret@db?pgbouncer=true", r"set it in \[log.options\] or log.url"),
        ("postgresql+asyncpg://me:secret@db?ssl=require&sslmode=disable", "contradicts"),
        ("host=db sslmode=require;password=secret", "separated by spaces"),
        ("postgresql://me:12?secret=x@db/shop", "percent-encode"),
        ("postgresql://me:a@secret?b=c@db/shop", "percent-encode"),
        ("postgresql://me:secret/shop", "percent-encode"),
        ("postgresql://me:secret%00@db", "NUL"),
    ],
)
def test_a_refusal_has_advice_and_no_password(typed, advice):
    with pytest.raises(ConfigError, match=advice) as refusal:
        servers_of(typed)

    assert "secret" not in str(refusal.value)


WHO = """SELECT concat_ws(' ', current_user, current_database(), current_setting('work_mem'),
    nullif(nullif(current_setting('application_name'), 'psql'), ''))"""


@pytest.fixture(scope="module")
def server(one_database):
    one_database.primary.sql(r"CREATE ROLE other LOGIN PASSWORD 'a:b\c'")
    return one_database.primary


@pytest.mark.parametrize(
    ("dsn", "variables"),
    [
        ("postgresql://", {"PGAPPNAME": "shop", "PGOPTIONS": "-c work_mem=7MB"}),
        ("postgresql://", {"PGSERVICE": "log"}),
        ("postgresql://", {"PGHOST": "127.0.0.1,127.0.0.1", "PGCONNECT_TIMEOUT": "9"}),
        ("postgresql:///postgres?service=log", {"PGSERVICE": "missing"}),
        ("service=system", {}),
        ("user=other", {"PGPASSWORD": None}),
        ("hostaddr=127.0.0.1", {"PGHOST": None}),
        ("connect_timeout=5 channel_binding=prefer gssencmode=disable sslsni=1", {}),
        ("options='-c work_mem=7MB' client_encoding=LATIN1 target_session_attrs=primary", {}),
    ],
)
async def test_an_address_means_what_it_means_to_psql(
    server, tmp_path, monkeypatch, dsn, variables
):
    (tmp_path / "services").write_text("# all\n[log]\ndbname=template1\napplication_name=5%\n[x]\n")
    (tmp_path / "pg_service.conf").write_text("[system]\noptions=-c work_mem=9MB\n")
    (tmp_path / "passwords").write_text("*:1:*:other:wrong\n127.0.0.1:*:*:other:a\\:b\\\\c\n")
    (tmp_path / "passwords").chmod(0o600)
    usual = {"PGHOST": "127.0.0.1", "PGPORT": server.port, "PGDATABASE": "postgres"}
    usual |= {"PGUSER": "dengine", "PGPASSWORD": server.password, "PGSYSCONFDIR": tmp_path}
    usual |= {"PGSERVICEFILE": tmp_path / "services", "PGPASSFILE": tmp_path / "passwords"}
    for name, value in (usual | variables).items():
        if value:
            monkeypatch.setenv(name, str(value))
    psql = [programs() / "psql", "-XAtwc", WHO, dsn]
    expected = (await asyncio.to_thread(subprocess.check_output, psql, text=True)).strip()

    assert [(expected,)] == await ask(dsn, WHO)


async def ask(dsn, sql):
    [parameters] = servers_of(dsn).values()
    connection = await connect(parameters)
    try:
        return await connection.fetch(sql)
    finally:
        connection.close()


async def test_a_url_may_have_forms_that_libpq_refuses(server):
    server.sql("CREATE ROLE odd LOGIN PASSWORD 'a@b%z #'")
    query = "database=template1&work_mem=7MB&application_name=a=b&sslmode=prefer&search_path=a, b"
    dsn = f"PostgreSQL+asyncpg://odd:a@b%z #@localhost:{server.port}?{query}&sslcert="

    assert await ask(dsn, WHO) == [("odd template1 7MB a=b",)]
    assert await ask(dsn, "SHOW search_path") == [("a, b",)]


@pytest.mark.parametrize("line", ["database=shop", "work_mem=7MB", "password secret"])
def test_a_line_of_a_service_that_libpq_refuses_is_named(tmp_path, monkeypatch, line):
    (tmp_path / "services").write_text(f"[log]\npassword=secret\n{line}\n")
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))

    with pytest.raises(ConfigError, match=r'service file ".*services", line 3') as refusal:
        servers_of("service=log")

    assert "secret" not in str(refusal.value)


async def test_any_setting_may_have_a_raw_at_sign(server):
    dsn = f"postgresql://dengine:{server.password}@127.0.0.1:{server.port}/postgres"
    names = await ask(dsn, "SELECT name::text FROM pg_settings WHERE vartype = 'string'")

    assert ("lc_monetary",) in names
    for (name,) in names:
        if not name.endswith(("Style", "Zone")):  # they take no free text
            assert servers_of(f"{dsn}?{name}=de_DE@euro")


@pytest.mark.parametrize(
    ("query", "rest", "options"),
    [
        ("", "", {}),
        ("?pgbouncer=true", "", {"pgbouncer": True}),
        (
            "?schema=shop&options=a%3Db&timeout_s=2",
            "?options=a%3Db",
            {"schema": "shop", "timeout_s": 2},
        ),
        ("?ssl=require&allow_fsync_off=1", "?ssl=require", {"allow_fsync_off": True}),
    ],
)
def test_a_url_carries_the_options_of_the_plugin(query, rest, options):
    address = "postgresql+psycopg://me:p%40ss@db.invalid/shop"

    assert options_of(address + query) == {"dsn": address + rest, **options}


@pytest.mark.parametrize("name", ["pgbouncer", "allow_fsync_off", "timeout_s"])
@pytest.mark.parametrize("value", ["", "secret"])
def test_a_bad_option_in_a_url_is_named(name, value):
    with pytest.raises(ConfigError, match=name) as refusal:
        options_of(f"postgres://me:secret@db.invalid?{name}={value}")

    assert "secret" not in str(refusal.value)


@pytest.mark.parametrize(
    ("dsn", "variables", "cause"),
    [
        ("host=db channel_binding=always", {}, "invalid channel_binding"),
        ("host=db replication=database", {}, "replication is not supported"),
        ("host=db", {"PGTARGETSESSIONATTRS": "standby"}, "PGTARGETSESSIONATTRS"),
        ("host=db", {"PGSERVICE": "no such one"}, 'service "no such one" not found'),
        ("host=db sslmode=verify_full", {}, 'invalid sslmode value: "verify_full"'),
        ("host=db", {"PGSSLMODE": "verify_full"}, 'invalid sslmode value: "verify_full"'),
        ("host=db ssl_min_protocol_version=TLSv1_2", {}, 'ssl_min_protocol_version.*"TLSv1_2"'),
        ("host=db connect_timeout=soon", {}, "connect_timeout is not a whole number"),
        pytest.param(
            "host=db sslrootcert=system sslmode=require",
            {},
            "verify-full",
            marks=pytest.mark.skipif(
                pq.version() < 160000, reason="before 16, libpq takes `system` for a file's name"
            ),
        ),
    ],
)
def test_what_a_node_cannot_use_is_refused_by_name(monkeypatch, dsn, variables, cause):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)

    with pytest.raises(ConfigError, match=cause) as refusal:
        servers_of(f"{dsn} password=secret")

    assert "secret" not in str(refusal.value)


@pytest.mark.parametrize(
    ("query", "place"),
    [
        ("", ""),
        ("search_path=&options=-cwork_mem%3D7MB", ""),
        ("search_path=staging", "search_path=staging"),
        ("options=-csearch_path%3Dstaging", "search_path=staging"),
        ("options=-c%20SEARCH_PATH=Staging%20-c%20work_mem=7MB", "search_path=staging"),
        ('options=--search-path="staging"', "search_path=staging"),
        ("options=-csearch_path=a,%5C%20public", "search_path=a"),
        ("search_path=last&options=-csearch_path=first", "search_path=last"),
        ('search_path="$user", "My, App"', 'search_path="My, App"'),
    ],
)
def test_the_place_is_the_search_path_of_the_url_in_one_spelling(monkeypatch, query, place):
    monkeypatch.setenv("PGOPTIONS", "-csearch_path=of_this_shell")

    assert place == PostgresStore(PostgresLogOptions(dsn=f"postgresql://db.invalid?{query}")).place
