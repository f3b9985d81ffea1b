"""Nodes on one PostgreSQL server."""

from __future__ import annotations

import asyncio
import shutil

import pytest
from dengine_sm_postgres import PostgresLogOptions
from dengine_sm_postgres._primary import Primary
from dengine_sm_postgres._store import PostgresStore
from support.effort import EFFORT
from support.polling import until_async

from dengine_sm import CommitLogError, ConfigError, DataLossError, DEngineError
from dengine_sm._bundled.postgres_dsn import servers_of
from dengine_sm.kv import CompareAndSwap, Put, encode_command
from dengine_sm.log.store import Place, StoreUnavailableError


def put(key, value=b"v"):
    return encode_command(Put(key, value))


@pytest.mark.slow
@pytest.mark.parametrize("pgbouncer", [False, True])
async def test_nodes_that_start_together_share_one_log(database, tmp_path, pgbouncer):
    nodes = [database.node(tmp_path, name, pgbouncer=pgbouncer) for name in "abc"]
    await asyncio.gather(*(node.start() for node in nodes))

    async def write(node, number):
        await node.propose(put(key := b"%d" % number))
        assert await nodes[number % 2].read(key) == b"v"

    async def description_with_all_nodes():
        described = await nodes[0].describe_log()  # it omits a node whose heartbeat is late
        return len(described.get("nodes", ())) >= 3 and described

    await asyncio.gather(*(write(nodes[number % 3], number) for number in range(60 * EFFORT)))
    described = await until_async(description_with_all_nodes)
    await asyncio.gather(*(node.stop() for node in nodes))

    assert len({node.cluster_id for node in nodes}) == 1
    assert len(described["nodes"]) == 3
    assert database.primary.password not in str(described)
    rows = f"SELECT count(*) = max(at) + 1 FROM {database.schema}.records"
    assert database.primary.sql(rows) == "t"


@pytest.mark.slow
async def test_trimming_bounds_the_tables_and_an_empty_disk_starts(database, tmp_path):
    async with database.node(tmp_path, "first") as node:
        for turn in range(5):
            for number in range(20):
                await node.propose(put(b"%d" % number, bytes([turn]) * 50_000))
            await node.take_snapshot()
    shutil.rmtree(tmp_path / "first")

    async with database.node(tmp_path, "second", "sqlite") as node:
        assert await node.read(b"19") == b"\4" * 50_000

    tables = [f"{database.schema}.{name}" for name in ("records", "blobs")]
    assert int(database.primary.sql(f"SELECT count(*) FROM {tables[0]}")) < 30
    assert database.primary.sql(f"SELECT count(DISTINCT id) FROM {tables[1]}") == "2"


async def test_an_append_whose_answer_was_lost_is_stored_once(database, tmp_path, monkeypatch):
    fetch, lost = Primary.fetch, []

    async def lose_once(primary, sql, *arguments):
        rows = await fetch(primary, sql, *arguments)
        if ".append(" in sql and not lost:
            lost.append(rows)
            raise StoreUnavailableError("the connection broke")
        return rows

    async with database.node(tmp_path) as node:
        before = node.last_applied.index
        monkeypatch.setattr(Primary, "fetch", lose_once)

        assert (await node.propose(encode_command(CompareAndSwap(b"k", None, b"v")))).succeeded
        await node.propose(b"")

        assert (len(lost), node.last_applied.index) == (1, before + 2)


async def test_an_append_brings_its_record_and_leaves_a_large_one_to_read(database, monkeypatch):
    one, two = (PostgresStore(PostgresLogOptions(**database.options())) for _ in range(2))
    fetch, statements, large = Primary.fetch, [], bytes(1 << 19)
    try:
        await one.open(""), await two.open("")
        monkeypatch.setattr(Primary, "fetch", lambda *a: statements.append(a[1]) or fetch(*a))

        await one.append(7, "log", b"own", Place())
        [own] = await one.read(Place())
        assert len(statements) == 1
        assert [own] == await two.read(Place())

        await two.append(8, "log", large, Place(1, 7))
        assert await one.append(9, "log", b"last", Place(1, 7)) == 3
        assert [record.data for record in await one.read(Place(1, 7))] == [large, b"last"]
        assert len(statements) == 5
    finally:
        await one.close(), await two.close()


@pytest.mark.slow
async def test_a_server_that_acknowledges_early_is_refused(database, tmp_path):
    name, value = "fsync", "off"
    async with database.node(tmp_path, "running") as running:
        database.set(name, value)
        try:
            # A poll may be refused first, which stops the node.
            with pytest.raises(DEngineError, match=f"{name} is {value}"):
                await running.propose(put(b"refused"))
            stored = f"SELECT count(*) FROM {database.schema}.records WHERE data LIKE '%refused%'"
            assert database.primary.sql(stored) == "0"
            database.schema += "_new"
            with pytest.raises(CommitLogError, match=f"{name} is {value}"):
                await database.node(tmp_path).start()
            assert database.primary.sql(f"SELECT to_regnamespace('{database.schema}')") == ""
        finally:
            database.set(name, "on")


@pytest.mark.slow
async def test_a_role_needs_only_a_schema_of_its_own(database, tmp_path):
    database.primary.sql(
        "CREATE ROLE plain LOGIN PASSWORD 'a b@/+'",
        f"CREATE SCHEMA {database.schema} AUTHORIZATION plain",
    )
    port = database.primary.port
    for dsn in (
        f"postgres://plain:a%20b%40%2F+@127.0.0.1:{port}/postgres?sslmode=disable",
        f"host=127.0.0.1 port={port} user=plain password='a b@/+' dbname=postgres",
    ):
        async with database.node(tmp_path, dsn=dsn) as node:
            await node.propose(put(b"k"))
            await node.take_snapshot()
            assert "error" not in await node.describe_log()


async def test_a_wrong_password_is_refused_and_not_shown(database, tmp_path, caplog):
    dsn = database.options()["dsn"].replace(database.primary.password, "s3cret")

    with pytest.raises(CommitLogError, match="password authentication failed") as raised:
        await database.node(tmp_path, dsn=dsn).start()

    assert "s3cret" not in f"{raised.value!r} {caplog.text}"


@pytest.mark.parametrize(
    "dsn",
    [
        *("", "s3cret", "mysql://u:s3cret@h/d", "postgres://u:s3/cret@h/d", "password='s3cret"),
        *("postgres://u:s3cret@h:x/d", "postgres://u:s3?cret@h/d", "host=a,b,c port=1,2"),
        "password=s3cret target_session_attrs=standby",
    ],
)
def test_a_malformed_connection_string_is_refused_without_quoting_it(dsn):
    with pytest.raises(ConfigError, match=r"log\.options\.dsn") as raised:
        servers_of(dsn)

    assert "cret" not in str(raised.value)


def test_each_host_gets_its_port():
    assert [*servers_of("postgresql://u@a:1,[::1]:2,c/d")] == ["a:1", "[::1]:2", "c:default"]
    assert [*servers_of("host=a,b port=1")] == ["a:1", "b:1"]


async def test_a_schema_of_another_program_is_left_alone(database, tmp_path):
    database.primary.sql(f"CREATE SCHEMA {database.schema} CREATE TABLE orders ()")

    with pytest.raises(CommitLogError, match="another program: it has 'orders'"):
        await database.node(tmp_path).start()


@pytest.mark.slow
async def test_a_log_that_was_dropped_or_made_again_is_refused(database, tmp_path):
    async with database.node(tmp_path, "stopped") as stopped:
        await stopped.propose(put(b"k"))
    async with database.node(tmp_path, "running") as running:
        database.primary.sql(f"UPDATE {database.schema}.log SET identity = 'another'")
        with pytest.raises(DataLossError, match="deleted and made again"):
            await running.wait_stopped()

    with pytest.raises(CommitLogError, match="is not from the PostgreSQL log"):
        await stopped.start()
    database.primary.sql(f"DROP SCHEMA {database.schema} CASCADE")
    with pytest.raises(CommitLogError, match="does not exist, but this node has data"):
        await stopped.start()
