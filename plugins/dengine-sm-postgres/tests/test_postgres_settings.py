"""Roles, databases and servers that are not configured as `initdb` leaves them."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from postgres_machinery import AWKWARD_SETTINGS, until, write_together

from dengine_sm import CommitLogError
from dengine_sm.kv import Put, encode_command

PUT = encode_command(Put(b"k", b"v"))
CLIENTS = "SELECT count(*) - 1 FROM pg_stat_activity WHERE backend_type = 'client backend'"


def plain_role(database, limit=-1):
    """Return the connection string of a new role that owns the schema, and is no superuser."""
    name, server = database.schema, database.primary
    server.sql(
        f"CREATE ROLE {name} LOGIN PASSWORD 'p' CONNECTION LIMIT {limit}",
        f"CREATE SCHEMA {name} AUTHORIZATION {name}",
    )
    return f"postgresql://{name}:p@127.0.0.1:{server.port}/postgres"


@pytest.mark.slow
async def test_the_defaults_of_a_role_fail_no_statement(database, tmp_path):
    with database.defaults(**AWKWARD_SETTINGS):
        await write_together(database, tmp_path)


async def test_a_read_only_default_is_refused_by_name(database, tmp_path):
    with (
        database.defaults(default_transaction_read_only="on"),
        pytest.raises(CommitLogError, match="default_transaction_read_only is on"),
    ):
        await database.node(tmp_path, timeout_s=0.1).start()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ("SET UNLOGGED", "blobs is UNLOGGED"),
        ("ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY", "blobs has row security"),
    ],
)
async def test_a_table_that_loses_or_hides_rows_is_refused(database, tmp_path, change, cause):
    node = database.node(tmp_path, dsn=plain_role(database))
    async with node:
        database.primary.sql(f"ALTER TABLE {database.schema}.blobs {change}")

    with pytest.raises(CommitLogError, match=cause):
        await node.start()


@pytest.mark.slow
async def test_a_published_log_is_trimmed(database, tmp_path):
    database.primary.sql("CREATE PUBLICATION changes FOR ALL TABLES")
    try:
        async with database.node(tmp_path) as node:
            for _ in range(3):
                await node.propose(PUT)
                await node.take_snapshot()
    finally:
        database.primary.sql("DROP PUBLICATION changes")

    assert database.primary.sql(f"SELECT min(at) > 0 FROM {database.schema}.records") == "t"


async def test_another_warning_is_logged_once_and_fails_no_commit(database, tmp_path, caplog):
    s = database.schema
    async with database.node(tmp_path) as node:
        database.primary.sql(
            f"CREATE FUNCTION {s}.audit() RETURNS trigger LANGUAGE plpgsql "
            "AS $$BEGIN RAISE WARNING 'audited %', NEW.at; RETURN NEW; END$$",
            f"CREATE TRIGGER audit AFTER INSERT ON {s}.records FOR EACH ROW "
            f"EXECUTE FUNCTION {s}.audit()",
        )
        for _ in range(3):
            await node.propose(PUT)

    assert caplog.text.count("audited") == 1


@pytest.mark.slow
async def test_appends_use_the_index_of_a_table_that_was_analyzed_while_small(database, tmp_path):
    records = f"{database.schema}.records"
    async with database.node(tmp_path) as node:
        for number in range(120):
            if number == 20:
                database.primary.sql(f"ANALYZE {records}")
            await node.propose(PUT)
    until(lambda: database.primary.sql(CLIENTS) == "0")  # backends report when they end

    counters = f"FROM pg_stat_user_tables WHERE relid = '{records}'::regclass"
    until(lambda: database.primary.sql(f"SELECT n_tup_ins > 120 {counters}") == "t")
    assert database.primary.sql(f"SELECT seq_tup_read {counters}") == "0"


async def test_many_callers_share_five_connections(database, tmp_path):
    named = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'counted'"
    dsn = database.options()["dsn"] + "?application_name=counted"
    async with database.node(tmp_path, dsn=dsn) as node:
        store = node._core.log.store
        await asyncio.gather(
            *(node.describe_log() for _ in range(40)), *(store.read_manifest() for _ in range(40))
        )

        # A sixth looks for the primary while statements stall, and then ends.
        await asyncio.to_thread(until, lambda: 1 <= int(database.primary.sql(named)) <= 5)


async def test_a_node_works_within_a_connection_limit(database, tmp_path):
    async with database.node(tmp_path, dsn=plain_role(database, limit=2)) as node:
        await asyncio.gather(*(node.propose(PUT) for _ in range(20)), node.take_snapshot())

        assert await node.read(b"k") == b"v"


async def test_a_service_may_withhold_its_timeline(database, tmp_path):
    functions = "FUNCTION pg_current_wal_lsn, pg_control_system"
    database.primary.sql(f"REVOKE EXECUTE ON {functions} FROM PUBLIC")
    try:
        async with database.node(tmp_path, dsn=plain_role(database)) as node:
            await node.propose(PUT)
            assert await node.read(b"k") == b"v"
    finally:
        database.primary.sql(f"GRANT EXECUTE ON {functions} TO PUBLIC")


@pytest.mark.slow
async def test_a_node_waits_for_a_server_that_is_slow_to_connect(database, tmp_path):
    relays = []

    async def carry(reader, writer):
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(data)
        writer.close()

    async def relay(reader, writer):
        relays.append(asyncio.current_task())
        await asyncio.sleep(0.7)
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", database.primary.port)
        await asyncio.gather(carry(reader, far_writer), carry(far_reader, writer))

    async with await asyncio.start_server(relay, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        dsn = database.primary.dsn().replace(f":{database.primary.port}/", f":{port}/")
        async with database.node(tmp_path, dsn=dsn) as node:
            await node.propose(PUT)
            assert await node.read(b"k") == b"v"
        await asyncio.gather(*relays)


@pytest.mark.slow
async def test_a_server_that_ignores_its_standby_names_is_refused(database, tmp_path):
    server = database.primary
    server.stop()
    server.start(max_wal_senders="0", synchronous_standby_names="*")
    try:
        with pytest.raises(CommitLogError, match="max_wal_senders is 0"):
            await database.node(tmp_path).start()
    finally:
        server.stop()
        server.start()
