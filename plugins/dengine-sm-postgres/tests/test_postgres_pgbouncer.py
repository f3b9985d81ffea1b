"""Nodes that reach the database through a real PgBouncer."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import socket
import subprocess
from contextlib import suppress
from itertools import cycle

import asyncpg
import pytest
from dengine_sm_postgres import _primary
from postgres_machinery import AWKWARD_SETTINGS, levels_of_commits, opened, until, write_together

from dengine_sm._base.system.platform import signal_at_parent_death
from dengine_sm.errors import CommitLogError
from dengine_sm.kv import Put, encode_command
from dengine_sm.log.store import StoreUnavailableError

PROGRAM = shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin")
pytestmark = pytest.mark.skipif(not PROGRAM, reason="on Debian: apt-get install pgbouncer")


def is_listening(port):
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False


@pytest.fixture(scope="module")
def pooler(one_database):
    """Yield a connection string that lacks the database: one for each pool mode."""
    server, port = one_database.primary, one_database.spare_ports[0]
    target = f"host=127.0.0.1 port={server.port} dbname=postgres"
    (server.directory / "users").write_text(f'"dengine" "{server.password}"\n')
    (server.directory / "pgbouncer.ini").write_text(
        f"[databases]\nsession = {target} pool_mode=session\n"
        f"transaction = {target} pool_mode=transaction pool_size=2\n"
        f"rotating = {target} pool_mode=transaction pool_size=3\n"
        f"awkward = {target} pool_mode=transaction pool_size=3\n"
        f"moving = {target}\n"
        f"lazy = {target} pool_mode=transaction pool_size=1\n"
        f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
        "auth_type = plain\nauth_file = users\nserver_round_robin = 1\n"
        "ignore_startup_parameters = search_path\npidfile = pgbouncer.pid\n"
    )
    with subprocess.Popen(
        [PROGRAM, "--quiet", "pgbouncer.ini"],
        cwd=server.directory,
        user=server.directory.stat().st_uid,
        preexec_fn=signal_at_parent_death(signal.SIGKILL),
    ) as process:
        try:
            until(lambda: is_listening(port))
            yield f"postgresql://dengine:{server.password}@127.0.0.1:{port}/"
        finally:
            process.kill()


def await_notifications(monkeypatch):
    """Let a node's test of its pooler wait for the notification, however late that comes."""
    ask, heard = _primary._ask, {}

    async def ask_and_wait(connection, sql):
        verb, _, channel = sql.partition(" ")
        if verb == "LISTEN":
            hear, heard[channel] = connection.on_notification, asyncio.Event()
            connection.on_notification = lambda pid: (hear(pid), heard[channel].set())
        rows = await ask(connection, sql)
        if verb == "NOTIFY":
            await heard[channel].wait()
        return rows

    monkeypatch.setattr(_primary, "_ask", ask_and_wait)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "is_set"), [("session", False), ("transaction", False), ("transaction", True)]
)
async def test_nodes_work_through_a_pooler(
    database, pooler, tmp_path, caplog, monkeypatch, mode, is_set
):
    if mode == "session":
        await_notifications(monkeypatch)
    options = {"dsn": pooler + mode, "pgbouncer": is_set}

    async with (
        database.node(tmp_path, "one", **options) as one,
        database.node(tmp_path, "two", **options) as two,
    ):
        keys = [b"%03d" % number for number in range(100)]
        await asyncio.gather(
            *(
                node.propose(encode_command(Put(key, b"")))
                for key, node in zip(keys, cycle([one, two]), strict=False)
            )
        )
        await one.take_snapshot()
        async with database.node(tmp_path, "three", **options) as three:
            for node in (one, two, three):
                assert keys == [key for key, _ in (await node.scan()).entries]
    assert ("set pgbouncer = true" in caplog.text) == (mode == "transaction" and not is_set)


@pytest.mark.slow
async def test_transaction_pooling_is_found_when_clients_get_different_sessions(
    database, pooler, tmp_path, caplog
):
    others = [await asyncpg.connect(pooler + "rotating") for _ in range(3)]
    await asyncio.gather(*(one.execute("SELECT pg_sleep(0.1)") for one in others))
    await asyncio.gather(*(one.close() for one in others))

    async with database.node(tmp_path, dsn=pooler + "rotating") as node:
        await node.propose(encode_command(Put(b"k", b"v")))

        assert await node.read(b"k") == b"v"
    assert "pools transactions" in caplog.text


@pytest.mark.slow
async def test_a_pooler_s_sessions_are_overridden_and_left_as_they_were(database, pooler, tmp_path):
    with database.defaults(**AWKWARD_SETTINGS):
        await write_together(database, tmp_path, dsn=pooler + "awkward", pgbouncer=True)
        other = await asyncpg.connect(pooler + "awkward", statement_cache_size=0)
        try:
            for name in ("default_transaction_isolation", "client_min_messages", "lock_timeout"):
                assert AWKWARD_SETTINGS[name] == await other.fetchval(f"SHOW {name}")
        finally:
            await other.close()


async def test_a_setting_that_the_pooler_ignores_does_not_stop_a_node(
    database, pooler, tmp_path, caplog
):
    dsn = f"{pooler}session?search_path=shop"

    async with database.node(tmp_path, "one", dsn=dsn) as node:
        await node.propose(encode_command(Put(b"key", b"value")))

        assert await node.read(b"key") == b"value"
    # Since 1.20, PgBouncer looks into `options`, and ignores the setting there too.
    version = await asyncio.to_thread(subprocess.check_output, [PROGRAM, "--version"], text=True)
    assert ("no effect: search_path" in caplog.text) == (int(version.split(".")[1]) < 20)


@pytest.mark.slow
async def test_commits_are_synchronous_and_the_pool_keeps_its_default(database, pooler, tmp_path):
    options = {"dsn": pooler + "lazy", "pgbouncer": True}
    with database.defaults(synchronous_commit="off"):
        async with opened(**database.options(**options)) as store:
            assert await levels_of_commits(database, tmp_path, **options) == ["on"]
            assert await store._fetch("SHOW synchronous_commit") == [("off",)]


@pytest.mark.slow
async def test_a_database_that_a_reload_omits_ends_only_a_start(database, pooler):
    options, directory = database.options(dsn=pooler + "moving"), database.primary.directory
    async with opened(**options) as store:
        settings = directory / "pgbouncer.ini"
        settings.write_text(settings.read_text().replace("moving =", "moved ="))
        os.kill(int((directory / "pgbouncer.pid").read_text()), signal.SIGHUP)
        cause = ""
        while "no such database" not in cause:
            try:
                await store.members()
            except StoreUnavailableError as exc:
                cause, is_lasting = str(exc), exc.is_lasting
        assert not is_lasting

    with pytest.raises(CommitLogError, match="no such database") as caught:
        async with opened(**options):
            pass
    assert caught.value.is_lasting
