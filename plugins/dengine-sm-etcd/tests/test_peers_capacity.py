"""A state that outgrows its quota, the way to PostgreSQL, and the member that a node calls."""

import asyncio
import os
import re
import shlex
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
from dengine_sm_etcd._peers.cluster import Cluster
from dengine_sm_etcd._peers.quota import make_room
from dengine_sm_etcd._peers.store import PeersStore
from etcd_machinery import ask, fill, one_member, read_to
from peers_shop import cluster_of, sell
from support.cli import cli, cli_async
from support.peers import local_peers
from support.polling import until_async
from support.postgres import postgres_dsn  # noqa: F401 - a fixture

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm._rpc.etcd import pb
from dengine_sm.config import LogSection
from dengine_sm.kv import Put, encode_command
from dengine_sm.log.store import Member, Place
from dengine_sm.plugin_support import log_options

pytestmark = pytest.mark.slow

GUIDE = Path(__file__).parents[3] / "docs/operate/peers.md"


@pytest.fixture(scope="module")
def peers(tmp_path_factory):
    with local_peers(tmp_path_factory.mktemp("peers"), options="&quota_bytes=64MiB") as peers:
        yield peers.found()


@pytest.mark.newer_etcd
async def test_a_snapshot_beyond_its_share_is_reported_long_before_the_quota(peers, caplog):
    url = peers.url(log="large")
    warning = "but its share of the quota is 12.8 MiB"

    async def grow_by(mib):
        for _ in range(mib):
            await node.propose(encode_command(Put(os.urandom(8), os.urandom(1 << 20))))
        await node.take_snapshot()

    async def status():
        return " ".join((await cli_async("status", "--target", url)).output.split())

    async with NodeBuilder(NodeConfig(log=LogSection(url=url))).build() as node:
        await grow_by(1)
        assert warning not in await status() + caplog.text

        await grow_by(12)
        await until_async(lambda: warning in caplog.text)
        assert warning in (await node.describe_log())["warning"]
        assert caplog.text.count(warning) == 1

    assert re.search(f"{warning}.*quota_bytes in the hosts' URL.*PostgreSQL", await status())


@pytest.mark.newer_etcd
async def test_a_member_is_not_defragmented_while_it_takes_writes(tmp_path):
    with one_member(tmp_path) as etcd:
        async with etcd.opened() as store:

            async def call(_host, request, _timeout_s=None):
                for _ in range(3):  # etcd counts free pages only after later commits
                    await ask(store._set, b"small", b"")
                    await ask(store._link.call, pb.HashRequest())
                return await ask(store._link.call, request)

            async def file_bytes():
                return (await call("", pb.StatusRequest())).dbSize

            def has_room(quota_bytes):
                return make_room(SimpleNamespace(call=call), "", quota_bytes)

            for _ in range(320):
                await ask(store._set, b"replaced", bytes(256 << 10))
            size = await file_bytes()

            await until_async(lambda: has_room(size + (3 << 20)))
            assert await file_bytes() >= size

            await until_async(lambda: has_room(size))
            assert await file_bytes() < size / 2


def test_the_guide_moves_a_log_to_postgres(peers, postgres_dsn, tmp_path, monkeypatch):  # noqa: F811
    from psycopg.conninfo import conninfo_to_dict

    parts = conninfo_to_dict(postgres_dsn)
    database = "postgresql://{user}:{password}@{host}:{port}/{dbname}".format_map(parts)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("LOG", peers.url())
    monkeypatch.setenv("DATABASE_URL", database)
    assert [sell(peers.url()), sell(peers.url())] == [1, 2]

    script = re.search(r"(?s)Move to PostgreSQL.*?```sh\n(.*?)```", GUIDE.read_text())[1]
    for line in script.splitlines():
        cli(*shlex.split(line, comments=True)[1:])

    assert sell(database) == 3
    with pytest.raises(Exception, match="moved"):
        sell(peers.url())


@asynccontextmanager
async def following(peers, monkeypatch):
    """Yield the store of a node that surveys its hosts all the time."""

    async def reopen():
        await store.close()
        await store.open("")

    monkeypatch.setattr("dengine_sm_etcd._peers.store._WATCH_S", 0.05)
    store = PeersStore(log_options("peers", peers.url(log=os.urandom(4).hex())))
    try:
        await ask(reopen)
        await ask(store.announce, Member("node", "", 0, 0))
        assert await fill(store, [1]) == await read_to(store, 1)
        yield store
    finally:
        await store.close()


async def until_it_calls(store, state):
    async def look():
        described = await ask(store.describe)
        return described["hosts"].get(described["endpoint"]) == state and described["endpoint"]

    return await until_async(look, state, interval_s=0.05)


@pytest.mark.newer_etcd
async def test_calls_follow_the_leader_unless_it_has_returned_damage(peers, monkeypatch):
    async with following(peers, monkeypatch) as store, cluster_of(peers) as cluster:
        first = await until_it_calls(store, "leader")
        members = await cluster.members(first)
        successor = min(members.keys() - {first})

        await cluster.call(first, pb.MoveLeaderRequest(targetID=members[successor].id))
        while (leader := await until_it_calls(store, "leader")) == first:
            await asyncio.sleep(0.05)
        assert await fill(store, [2]) == await read_to(store, 2, Place(1, 1))

        store._copies.damaged.add(leader)
        assert await until_it_calls(store, "follower") != leader


@pytest.mark.newer_etcd
async def test_a_node_does_not_return_at_once_to_a_leader_that_has_failed(peers, monkeypatch):
    async with following(peers, monkeypatch) as store:
        leader = await until_it_calls(store, "leader")
        link = store._link
        term = link._term
        link._leave(link.current)
        link._use(link._endpoints[min(link._endpoints.keys() - {leader})], term)

        await link.prefer(leader)
        assert link.current.address != leader

        monkeypatch.setattr("dengine_sm_etcd._link._RETURN_S", 0)
        await until_it_calls(store, "leader")


@pytest.mark.newer_etcd
async def test_a_healthy_host_is_greeted_again_only_when_it_stops_voting(peers, monkeypatch):
    greeted = []
    greet = Cluster.greet
    monkeypatch.setattr("dengine_sm_etcd._peers.store._ANSWER_S", 30)
    monkeypatch.setattr(Cluster, "greet", lambda self, to: greeted.append(to) or greet(self, to))

    async with following(peers, monkeypatch) as store:

        async def surveys_without_greeting():
            greeted.clear()
            await store._ask_hosts()
            return not greeted

        await until_async(surveys_without_greeting)

        await asyncio.to_thread(peers.stop, 2)
        await until_async(lambda: "no keeper runs there" in store._hosts[2].problem)

        peers.start(2)
        await until_async(lambda: not store.count_missing())
