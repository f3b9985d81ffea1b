"""The log's transactions are synchronous, whatever the default of the server or the role is."""

import pytest
from postgres_machinery import levels_of_commits, opened
from releases.processes import LAST_RELEASE, Release

from dengine_sm.kv import Put, encode_command

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("default", "used"), [("off", "on"), ("remote_apply", "remote_apply")])
async def test_the_level_is_raised_and_never_lowered(database, tmp_path, default, used):
    with database.defaults(synchronous_commit=default):
        async with opened(**database.options()) as store:
            assert await store._fetch("SHOW synchronous_commit") == [(default,)]

        assert await levels_of_commits(database, tmp_path) == [used]


@pytest.mark.exhaustive
@pytest.mark.parametrize("level", ["off", "local", "remote_write"])
async def test_commits_wait_for_the_standby_after_a_reload(pair, tmp_path, level):
    async with pair.node(tmp_path) as running:
        pair.set("synchronous_commit", level)
        await running.propose(encode_command(Put(b"k", b"v")))

        assert await levels_of_commits(pair, tmp_path) == ["on"]


@pytest.mark.exhaustive
async def test_a_role_that_cannot_upgrade_works_beside_an_old_host(database, tmp_path):
    s, server = database.schema, database.primary
    with Release.from_history(tmp_path / "release", LAST_RELEASE).node(
        database.config(tmp_path, "old"), "--listen", f"127.0.0.1:{database.spare_ports[1]}"
    ) as old:
        old.wait_ready()
        server.sql(
            f"CREATE ROLE {s} LOGIN PASSWORD 'p'",
            f"ALTER ROLE {s} SET synchronous_commit = off",
            f"GRANT USAGE ON SCHEMA {s} TO {s}",
            f"GRANT ALL ON ALL TABLES IN SCHEMA {s} TO {s}",
            f"GRANT ALL ON ALL SEQUENCES IN SCHEMA {s} TO {s}",
        )
        dsn = f"postgresql://{s}:p@127.0.0.1:{server.port}/postgres"

        assert await levels_of_commits(database, tmp_path, dsn=dsn) == ["on"]
        old.stop()
