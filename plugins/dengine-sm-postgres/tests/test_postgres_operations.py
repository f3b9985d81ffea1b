"""What operators do to a database: migrations, names with several addresses, roles for reports."""

from __future__ import annotations

import asyncio
import signal
import socket

import pytest
from postgres_machinery import opened

from dengine_sm import CommitLogError, Machine, command, connect, query
from dengine_sm.kv import Put, encode_command
from dengine_sm.log.store import StoreUnavailableError

PUT = encode_command(Put(b"k", b"v"))


class Shop(Machine):
    sold: int = 0

    @command
    def sell(self) -> int:
        self.sold += 1
        return self.sold

    @query
    def count(self) -> int:
        return self.sold


async def one_chunk():
    yield b"chunk"


@pytest.mark.slow
async def test_a_sequence_that_a_migration_left_behind_catches_up(database):
    s, sql = database.schema, database.primary.sql
    restart = f"ALTER SEQUENCE {s}.blob_ids RESTART"
    async with opened(**database.options()) as store:
        ids = [(await store.write_blob(one_chunk()))[0] for _ in range(3)]
        await store.trim_blobs([ids[-1], 1])
        sql(restart)

        assert await store.write_blob(one_chunk()) == [4, 1]

    assert sql(f"SELECT sequencename FROM pg_sequences WHERE schemaname = '{s}'") == "blob_ids"


@pytest.mark.parametrize("table", ["log", "records"])
async def test_tables_without_their_rows_are_refused(database, table):
    async with opened(**database.options()):
        database.primary.sql(f"TRUNCATE {database.schema}.{table}")

    with pytest.raises(CommitLogError, match="has its tables but not their rows"):
        async with opened(**database.options()):
            pass


@pytest.fixture
def addresses(monkeypatch):
    """The list of what the name `db.test` resolves to."""
    found, resolve = [], socket.getaddrinfo

    def getaddrinfo(host, *rest, **options):
        if host == "db.test" and not found:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        hosts = found if host == "db.test" else [host]
        return [info for one in hosts for info in resolve(one, *rest, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(
        "dengine_sm._base.system.lookups._latest", {}
    )  # without an earlier test's answer
    return found


def by_name(server):
    return server.dsn().replace("127.0.0.1", "db.test") + "?connect_timeout=600"


async def test_a_silent_address_delays_no_other(database, addresses):
    addresses += "127.0.0.2", "127.0.0.1"
    with socket.create_server(("127.0.0.2", database.primary.port)):
        async with opened(**database.options(dsn=by_name(database.primary))) as store:
            await asyncio.gather(*(store.read_manifest() for _ in range(5)))


@pytest.mark.slow
async def test_one_name_may_lead_to_a_primary_and_its_standby(pair, addresses, tmp_path):
    primary, standby = pair.servers
    standby.stop()
    standby.port = primary.port
    standby.start(listen_addresses="127.0.0.2")
    addresses += "127.0.0.2", "127.0.0.1"

    async with pair.node(tmp_path, dsn=by_name(primary)) as node:
        await node.propose(PUT)
        primary.send(signal.SIGSTOP)
        await asyncio.to_thread(standby.promote)
        await node.propose(PUT)

        assert await node.read(b"k") == b"v"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("found", "cause"),
    [
        ([], "Name or service not known"),
        (["127.0.0.3"], r"db.test:\d+: Connection refused"),
        (["127.0.0.2", "127.0.0.3"], r"127.0.0.2: no answer within 2 s.*127.0.0.3: .*refused"),
    ],
)
async def test_an_unreachable_database_is_named_with_the_cause(addresses, found, cause):
    addresses += found
    with socket.create_server(("127.0.0.2", 0)) as silent, socket.socket() as refusing:
        refusing.bind(("127.0.0.3", port := silent.getsockname()[1]))

        with pytest.raises(StoreUnavailableError, match=cause):
            async with opened(dsn=f"host=db.test port={port} connect_timeout=2"):
                pass


@pytest.mark.slow
def test_a_report_reads_as_a_read_only_role(pair, tmp_path, monkeypatch):
    monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path))
    url = pair.options()["dsn"]
    pair.primary.sql(
        f"CREATE ROLE analyst LOGIN PASSWORD '{pair.primary.password}' IN ROLE pg_read_all_data",
        "ALTER ROLE analyst SET default_transaction_read_only = on",
    )
    with (
        connect(Shop, url).serve() as shop,
        connect(Shop, url.replace("dengine:", "analyst:"), readonly=True) as report,
    ):
        for sold in (1, 2):
            assert sold == shop.execute(Shop.sell) == report.query(Shop.count)


@pytest.mark.slow
async def test_a_database_that_was_made_read_only_serves_no_report(database):
    async with opened(**database.options()):
        database.set("default_transaction_read_only", "on")
    try:
        with pytest.raises(CommitLogError, match=r"no primary: .*transaction_read_only is on"):
            async with opened(**database.options()):
                pass
    finally:
        database.set("default_transaction_read_only", "off")


@pytest.mark.slow
async def test_a_server_on_which_the_role_may_write_is_preferred(pair):
    fenced, current = pair.servers
    async with opened(**pair.options()):
        await asyncio.to_thread(current.promote)
    pair.set("synchronous_standby_names", "")
    fenced.sql("ALTER ROLE dengine SET default_transaction_read_only = on")

    async with opened(**pair.options()) as store:
        current.stop()
        for _ in range(2):  # the first call only finds the connection closed
            with pytest.raises(StoreUnavailableError) as refusal:
                await store.read_manifest()

    assert "default_transaction_read_only is on" in str(refusal.value)
