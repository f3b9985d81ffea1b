"""The example engine on a real PostgreSQL: each state has one table, and none is left behind."""

from __future__ import annotations

import shutil
import tarfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from support import postgres
from support.polling import until

from dengine_sm import Machine, NodeBuilder, NodeConfig, StorageError, command, query
from dengine_sm._tools import recover
from dengine_sm.config import NodeSection, StateMachineSection
from dengine_sm.files import create_identity
from dengine_sm.kv import Put, encode_command, state_id
from dengine_sm.plugins._loader.load import backend_source

psycopg = pytest.importorskip("psycopg")
postgres_dsn = postgres.postgres_dsn


class Database:
    def __init__(self, dsn: str, connection: Any) -> None:
        self.dsn, self.execute = dsn, connection.execute

    def tables(self) -> set[str]:
        rows = self.execute("SELECT tablename FROM pg_tables WHERE schemaname = 'public'")
        return {name for (name,) in rows}

    def config(self, data_dir: Path) -> NodeConfig:
        section = StateMachineSection("postgres", {"dsn": self.dsn, "max_key_bytes": 1000})
        return NodeConfig(NodeSection(data_dir=data_dir), section)

    async def put(self, data_dir: Path, key: bytes) -> list[bytes]:
        """Run a node for one write; return all its keys."""
        async with NodeBuilder(self.config(data_dir)).build() as node:
            await node.propose(encode_command(Put(key, b"")))
            return [key for key, _ in (await node.scan()).entries]


@pytest.fixture
def database(
    postgres_dsn: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Database]:
    info = tmp_path / "site" / "postgres_engine-1.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: postgres_engine\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[dengine_sm]\npostgres = postgres_engine\n")
    monkeypatch.syspath_prepend(info.parent)
    with psycopg.connect(postgres_dsn, autocommit=True) as connection:
        connection.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        yield Database(postgres_dsn, connection)


def tables_of(*data_dirs: Path) -> set[str]:
    return {f"state_{state_id(path)}" for one in data_dirs for path in one.glob("state-*")}


@pytest.mark.slow
def test_the_loader_leaves_no_table(database: Database) -> None:
    backend_source("postgres", {"dsn": database.dsn})

    assert database.tables() == set()


@pytest.mark.slow
def test_a_read_does_not_wait_for_a_write(database: Database, tmp_path: Path) -> None:
    from postgres_engine import PostgresEngine, PostgresOptions

    create_identity(tmp_path, "postgres")
    engine = PostgresEngine(tmp_path, PostgresOptions(dsn=database.dsn))
    engine.open()

    with closing(engine), ThreadPoolExecutor() as pool, psycopg.connect(database.dsn) as other:
        other.execute(f"LOCK TABLE state_{state_id(tmp_path)} IN SHARE MODE")
        pool.submit(engine.write, {b"key": b"value"})
        until(lambda: database.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount)

        assert pool.submit(engine.get, b"key").result(timeout=5) is None


@pytest.mark.slow
async def test_a_restart_reuses_the_table(database: Database, tmp_path: Path) -> None:
    await database.put(tmp_path / "a", b"1")
    before = database.tables()

    assert await database.put(tmp_path / "a", b"2") == [b"1", b"2"]
    assert before == database.tables() == tables_of(tmp_path / "a")


@pytest.mark.slow
async def test_a_rebuild_drops_the_damaged_table(database: Database, tmp_path: Path) -> None:
    await database.put(tmp_path / "a", b"1")
    [damaged] = database.tables()
    database.execute(f"UPDATE {damaged} SET value = 'damaged'")

    assert await database.put(tmp_path / "a", b"2") == [b"1", b"2"]
    assert database.tables() == tables_of(tmp_path / "a") - {damaged}


@pytest.mark.slow
async def test_a_copied_data_directory_gets_its_own_table(
    database: Database, tmp_path: Path
) -> None:
    await database.put(tmp_path / "a", b"1")
    shutil.copytree(tmp_path / "a", tmp_path / "b")

    assert await database.put(tmp_path / "b", b"2") == [b"1", b"2"]
    assert database.tables() == tables_of(tmp_path / "a", tmp_path / "b")
    assert await database.put(tmp_path / "a", b"3") == [b"1", b"3"]


@pytest.mark.slow
async def test_a_failed_destroy_is_retried(
    database: Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_: object) -> None:
        raise StorageError("the server is down")

    await database.put(tmp_path / "a", b"1")
    (tmp_path / "a" / "STATE").unlink()
    node = NodeBuilder(database.config(tmp_path / "a")).build()
    with monkeypatch.context() as patch:
        patch.setattr("postgres_engine.PostgresEngine.destroy_state", refuse)
        async with node:
            assert len(database.tables()) == 2

    async with node:
        assert len(database.tables()) == 1
        assert await node.read(b"1") == b""


@pytest.mark.slow
async def test_another_backend_names_the_state_that_it_cannot_destroy(
    database: Database, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    await database.put(tmp_path / "a", b"1")
    [table] = database.tables()

    async with NodeBuilder(NodeConfig(NodeSection(data_dir=tmp_path / "a"))).build() as node:
        assert await node.read(b"1") == b""

    assert f"cannot destroy the state {table[6:]} of the backend 'postgres'" in caplog.text


@pytest.mark.slow
async def test_recovery_keeps_only_the_table_that_it_sets_aside(
    database: Database, tmp_path: Path
) -> None:
    await database.put(tmp_path / "a", b"1")
    before = database.tables()

    await recover.survey(database.config(tmp_path / "a"))
    assert before == database.tables()
    _, aside = await recover.go_on(database.config(tmp_path / "a"), from_state=False)

    assert before == database.tables() == tables_of(aside)


@pytest.mark.slow
async def test_a_migration_destroys_its_states_and_those_of_a_killed_one(
    database: Database, tmp_path: Path
) -> None:
    releases = Path(__file__).parents[1] / "releases" / "data"
    with tarfile.open(releases / "d706cf8.tar.xz") as archive:
        for member in archive:
            if member.isfile() and "/small/data/" in f"/{member.name}":
                path = tmp_path / "a" / member.name.partition("small/data/")[2]
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(archive.extractfile(member).read())
    source = backend_source("postgres", {"dsn": database.dsn})
    left = tmp_path / "a" / "upgrade-in-progress" / "new" / "snapshots" / "state.new"
    source.claim(left)
    (killed := source.create(left)).start()
    killed.stop()

    await database.put(tmp_path / "a", b"1")

    assert (tmp_path / "a" / "before-upgrade").exists()
    assert database.tables() == tables_of(tmp_path / "a")


@pytest.mark.slow
async def test_reset_destroys_the_state_but_not_the_original_of_a_copy(
    database: Database, tmp_path: Path
) -> None:
    source = backend_source("postgres", {"dsn": database.dsn})
    (original := source.create(tmp_path / "state-1")).start()
    first = database.tables()
    await original.reset()
    original.stop()
    (copy := source.create(shutil.copytree(tmp_path / "state-1", tmp_path / "state-2"))).start()
    await copy.reset()
    copy.stop()

    assert database.tables() == tables_of(tmp_path) - first
    assert len(database.tables()) == 2


class Counter(Machine):
    count: int = 0

    @command
    def add(self) -> None:
        self.count += 1

    @query
    def read(self) -> int:
        return self.count


@pytest.mark.slow
async def test_an_application_has_one_table(database: Database, tmp_path: Path) -> None:
    builder = NodeBuilder(database.config(tmp_path / "a")).state_machine(Counter)
    for expected in (1, 2):
        async with builder.build() as node:
            await node.execute(Counter.add)
            assert expected == await node.query(Counter.read)
        (tmp_path / "a" / "STATE").unlink()

    assert len(database.tables()) == 1
