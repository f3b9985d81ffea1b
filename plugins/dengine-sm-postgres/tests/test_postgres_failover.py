"""A primary with a standby: promotions, a deposed primary, and commits that are lost."""

from __future__ import annotations

import asyncio
import shutil
import signal

import pytest
from dengine_sm_postgres._local import programs
from postgres_machinery import giving_up_after, until
from psycopg import pq

from dengine_sm import CommitLogError, DataLossError, ProposalOutcomeUnknown
from dengine_sm.kv import Put, encode_command


def put(key):
    return encode_command(Put(key, b"v"))


def promote(pair):
    pair.primary = pair.servers[1]
    pair.primary.promote()


@pytest.mark.slow
@pytest.mark.parametrize(
    "number", [pytest.param(signal.SIGKILL, marks=pytest.mark.exhaustive), signal.SIGSTOP]
)
async def test_writes_go_on_at_the_promoted_standby(pair, tmp_path, number):
    async with pair.node(tmp_path, "a") as first, pair.node(tmp_path, "b") as second:
        await first.propose(put(b"before"))
        pair.primary.send(number)
        during = asyncio.ensure_future(first.propose(put(b"during")))
        await asyncio.to_thread(promote, pair)
        await during

        assert await second.read_many([b"before", b"during"]) == [b"v", b"v"]
        assert (await second.describe_log())["leader"].endswith(str(pair.primary.port))


@pytest.mark.slow
async def test_a_standby_and_a_deposed_primary_answer_no_read(pair, tmp_path):
    old, standby = pair.servers
    with pytest.raises(CommitLogError, match="it is a standby"):
        await pair.node(tmp_path, dsn=standby.dsn(), timeout_s=1).start()

    async with pair.node(tmp_path, "stale", dsn=old.dsn()) as stale:
        promote(pair)
        async with pair.node(tmp_path, "current") as current:
            await current.propose(put(b"new"))

        with giving_up_after(1, stale), pytest.raises(CommitLogError, match="no answer"):
            await stale.read(b"new")


@pytest.mark.slow
async def test_a_commit_that_the_standby_lacks_is_not_acknowledged(pair, tmp_path):
    primary, standby = pair.servers
    cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    primary.sql("ALTER ROLE dengine SET client_min_messages = error")  # hides the only report
    async with pair.node(tmp_path) as node:
        standby.send(signal.SIGSTOP)
        with giving_up_after(3, node):
            writing = asyncio.ensure_future(node.propose(put(b"k")))
            while not writing.done():
                await asyncio.to_thread(primary.sql, cancel)
                await asyncio.wait([writing], timeout=0.2)
        visible = primary.sql("SELECT count(*) FROM dengine.records WHERE data LIKE '%k%v%'")
        standby.send(signal.SIGCONT)

        assert isinstance(writing.exception(), ProposalOutcomeUnknown)
        assert visible != "0"


@pytest.mark.slow
async def test_a_stall_is_reported_with_its_cause(pair, tmp_path, caplog):
    async with pair.node(tmp_path) as node:
        pair.servers[1].send(signal.SIGSTOP)
        writing = asyncio.ensure_future(node.propose(put(b"k")))
        try:
            await asyncio.to_thread(until, lambda: "commits wait for a standby" in caplog.text)
            await asyncio.to_thread(until, lambda: "wait for a standby" in node._core.log.outage)
            assert "commits wait for a standby" in (await node.describe_log())["error"]
        finally:
            pair.servers[1].send(signal.SIGCONT)
        await writing
        await asyncio.to_thread(until, lambda: not node._core.log.outage)

        assert "warning" not in await node.describe_log()
        pair.set("synchronous_standby_names", "")
        assert "there is no synchronous standby" in (await node.describe_log())["warning"]


@pytest.mark.slow
async def test_a_node_goes_on_after_pg_upgrade_has_reset_the_timeline(pair, tmp_path):
    def upgrade(server):
        server.stop()
        (server.directory / "data").rename(server.directory / "old")
        server._run("initdb", "-D", "data", "-U", "dengine", "-N", "--no-locale", "-E", "UTF8")
        ports = "-p", str(pair.spare_ports[0]), "-P", str(pair.spare_ports[1])
        server._run("pg_upgrade", "-b", str(programs()), "-d", "old", "-D", "data", *ports)
        server.start()

    pair.primary.stop()
    promote(pair)
    pair.set("synchronous_standby_names", "")
    async with pair.node(tmp_path) as node:
        await node.propose(put(b"before"))
        await asyncio.to_thread(upgrade, pair.primary)
        await node.propose(put(b"after"))

        assert await node.read_many([b"before", b"after"]) == [b"v", b"v"]


@pytest.mark.slow
@pytest.mark.skipif(pq.version() < 170_000, reason="needs libpq 17 to cancel a statement")
async def test_calls_that_were_given_up_keep_no_connection(pair, tmp_path):
    primary, standby = pair.servers
    waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event IN ('SyncRep', 'advisory')"
    async with pair.node(tmp_path) as node:
        standby.send(signal.SIGSTOP)
        with giving_up_after(2, node):
            await asyncio.gather(node.propose(put(b"k")), node.read(b"k"), return_exceptions=True)
    try:
        await asyncio.to_thread(until, lambda: primary.sql(waiting) == "0")
    finally:
        standby.send(signal.SIGCONT)


@pytest.mark.slow
async def test_nodes_stop_when_commits_were_lost_though_the_log_has_grown(pair, tmp_path):
    old, standby = pair.servers
    pair.set("synchronous_standby_names", "")
    async with pair.node(tmp_path, "running") as running:
        async with pair.node(tmp_path, "stopped", "sqlite") as stopped:
            end = old.sql("SELECT pg_current_wal_lsn()")
            until(lambda: standby.sql(f"SELECT pg_last_wal_replay_lsn() >= '{end}'") == "t")
            standby.stop()
            await stopped.propose(put(b"lost"))
            await running.read(b"lost")
            shutil.copytree(tmp_path / "stopped", tmp_path / "killed")
        old.send(signal.SIGKILL)
        # The running node must not find it yet.
        port, standby.port = standby.port, pair.spare_ports[0]
        standby.start()
        promote(pair)
        async with pair.node(tmp_path, "new") as new:
            for number in range(20):
                await new.propose(put(b"%d" % number))
        standby.stop()
        standby.port = port
        standby.start()

        with pytest.raises(DataLossError, match="lost what was acknowledged"):
            await running.wait_stopped()
    for name in ("stopped", "killed"):
        with pytest.raises(DataLossError, match="is another one"):
            await pair.node(tmp_path, name, "sqlite").start()
