"""A log that release 1602308 stored on PostgreSQL opens whole, also on a node that has no files.

`tests/releases/data/write_1602308.py` of the core wrote the archive.
"""

import asyncio
import shutil
from pathlib import Path

import asyncpg
import pytest
from dengine_sm_postgres import PostgresLogOptions
from dengine_sm_postgres._store import PostgresStore
from releases.data.read_1602308 import SHARED_CASES, assert_whole, unpack

from dengine_sm.config import LogSection

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "is_new_node"), [*((one, False) for one in SHARED_CASES), (SHARED_CASES[-1], True)]
)
async def test_a_log_of_1602308_opens_whole(case, is_new_node, database, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    unpack(Path(__file__).with_name("releases") / "1602308.tar.xz", case)
    if is_new_node:
        shutil.rmtree("data")
    connection = await asyncpg.connect(database.primary.dsn())
    try:
        await connection.execute("DROP SCHEMA IF EXISTS dengine CASCADE")
        await connection.execute(Path("postgres.sql").read_text())
    finally:
        await connection.close()

    await assert_whole(
        case, LogSection("postgres", database.options(schema="dengine")), goes_on=is_new_node
    )


@pytest.fixture
async def old_session(database, tmp_path, monkeypatch):
    """A connection to a database with the tables and functions of 1602308."""
    monkeypatch.chdir(tmp_path)
    unpack(Path(__file__).with_name("releases") / "1602308.tar.xz", SHARED_CASES[0])
    connection = await asyncpg.connect(database.primary.dsn())
    await connection.execute("DROP SCHEMA IF EXISTS dengine CASCADE")
    await connection.execute(Path("postgres.sql").read_text())
    await connection.execute("SET client_min_messages = error")
    yield connection
    await connection.close()


async def open_store(database, **changes):
    store = PostgresStore(PostgresLogOptions(**database.options(schema="dengine", **changes)))
    try:
        await store.open("")
    finally:
        await store.close()


async def level_at_commit(session, key):
    """Append as a node of 1602308 does, and return the level of messages that its commit has."""
    identity, last = await session.fetchrow(
        "SELECT identity, (SELECT max(at) FROM dengine.records) FROM dengine.log"
    )
    append = "SELECT * FROM dengine.append($1, $2, $3, $4, $5, $6)"
    async with session.transaction():
        assert last + 1 == await session.fetchval(append, identity, last, 0, key, "barrier", b"")
        return await session.fetchval("SHOW client_min_messages")


IDENTITY = "SELECT relreplident::text FROM pg_class WHERE oid = 'dengine.log'::regclass"


async def test_the_upgrade_protects_a_node_of_1602308_that_is_running(database, old_session):
    assert await level_at_commit(old_session, 1) == "error"

    await asyncio.gather(*(open_store(database) for _ in range(3)))

    assert await level_at_commit(old_session, 2) == "warning"
    assert await old_session.fetchval(IDENTITY) == "f"


@pytest.mark.slow
async def test_the_functions_of_a_later_release_are_kept(database, old_session):
    await old_session.execute("COMMENT ON FUNCTION dengine.verify IS 'revision 1000'")

    await open_store(database)

    assert await level_at_commit(old_session, 1) == "error"


async def test_the_upgrade_does_not_wait_for_a_dump(database, old_session, caplog):
    async with old_session.transaction():
        await old_session.execute("LOCK dengine.log IN ACCESS SHARE MODE")
        await open_store(database)
    assert "got no replica identity" in caplog.text

    await open_store(database)

    assert await old_session.fetchval(IDENTITY) == "f"


async def test_a_role_that_cannot_upgrade_starts_with_a_warning(database, old_session, caplog):
    await old_session.execute(
        "CREATE ROLE guest LOGIN PASSWORD 'p'; GRANT USAGE ON SCHEMA dengine TO guest;"
        "GRANT ALL ON ALL TABLES IN SCHEMA dengine TO guest"
    )

    await open_store(database, dsn=f"postgres://guest:p@127.0.0.1:{database.primary.port}/postgres")

    assert "were not upgraded: permission denied" in caplog.text
