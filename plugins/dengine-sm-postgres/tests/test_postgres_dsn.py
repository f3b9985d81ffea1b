"""Connection strings, as people type them."""

from __future__ import annotations

import asyncio
import subprocess

import asyncpg
import pytest
from dengine_sm_postgres._dsn import arguments_of, servers_of
from dengine_sm_postgres._local import programs

from dengine_sm import ConfigError


@pytest.mark.slow
@pytest.mark.parametrize(
    ("typed", "uri"),
    [
        ("host = db port = 5 user = me", "postgresql://me@db:5"),
        (r"user=me password='a \'b\\' host=db", "postgresql://me:a%20'b%5C@db"),
        ("host=/run/postgresql\r\n", "postgresql://%2Frun%2Fpostgresql"),
    ],
)
def test_pairs_follow_the_rules_of_libpq(typed, uri):
    def parts(dsn):
        return {name: {*one.partition("?")[2].split("&")} for name, one in servers_of(dsn).items()}

    assert parts(uri) == parts(typed)


@pytest.mark.parametrize(
    ("typed", "advice"),
    [
        ("host=db;user=me;password=secret", "separated by spaces"),
        ("host=db user= password=secret", "separated by spaces"),
        ("host=db password='secret", "key=value pairs"),
        ("postgresql://me:secret@db?pgbouncer=true", "set pgbouncer = true"),
        ("postgresql+asyncpg://me:secret@db?ssl=require", "use sslmode"),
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

    [uri] = servers_of(dsn).values()
    connection = await asyncpg.connect(**arguments_of(uri))
    try:
        assert expected == await connection.fetchval(WHO)
    finally:
        await connection.close()


@pytest.mark.parametrize(
    ("dsn", "variables", "cause"),
    [
        ("host=db channel_binding=require", {}, "dsn: channel_binding is not supported"),
        ("host=db", {"PGCHANNELBINDING": "require"}, "PGCHANNELBINDING"),
        ("host=db", {"PGGSSENCMODE": "require"}, "PGGSSENCMODE"),
        ("host=db", {"PGREQUIREAUTH": "scram-sha-256"}, "PGREQUIREAUTH"),
        ("host=db", {"PGTARGETSESSIONATTRS": "standby"}, "PGTARGETSESSIONATTRS"),
        ("host=db", {"PGHOSTADDR": "127.0.0.1"}, "PGHOSTADDR"),
        ("host=db", {"PGSERVICE": "no such one"}, "'no such one' .* is not defined"),
        ("host=db dbname=''", {"PGDATABASE": "d"}, "dbname is empty, but PGDATABASE"),
        ("host=db connect_timeout=soon", {}, "connect_timeout is not a whole number"),
        ("host=db sslrootcert=system sslmode=require", {}, "needs sslmode=verify-full"),
    ],
)
def test_what_the_driver_cannot_do_is_refused_by_name(monkeypatch, dsn, variables, cause):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)

    with pytest.raises(ConfigError, match=cause):
        servers_of(dsn)
