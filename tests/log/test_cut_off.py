"""A node that cannot reach its shared log says so, and clients go to another one."""

from __future__ import annotations

import asyncio
import json
from contextlib import aclosing
from urllib.request import Request, urlopen

import pytest
from support.cut_off_logs import cluster_of as cluster_of
from support.polling import until_result
from support.tickets import Tickets

from dengine_sm import CommitLogError
from dengine_sm._rpc import Channel, RpcError, Status
from dengine_sm._rpc.api import client_pb2
from dengine_sm._rpc.etcd import pb
from dengine_sm.client import Client
from dengine_sm.node import CutOffError
from dengine_sm.server._monitoring import Monitoring

LEADER = {"hasleader": "true"}
NO_LEADER = "UNAVAILABLE: etcdserver: no leader"


async def etcd_watch(channel, metadata=None):
    call = await channel.open("/etcdserverpb.Watch/Watch", None, metadata)
    create = pb.WatchCreateRequest(key=b"k")
    await call.send(pb.WatchRequest(create_request=create).SerializeToString())
    assert pb.WatchResponse.FromString(await anext(call)).created
    return call


async def test_a_watch_and_an_observer_fail_over_and_lose_nothing(cluster_of):
    async with (
        cluster_of() as cluster,
        Client(cluster.addresses[0]) as first,
        Client(cluster.addresses[1]) as second,
        Client(*cluster.addresses) as both,
        Client(*cluster.addresses) as observer,
        aclosing(both.watch(b"k", start_revision=1)) as events,
        aclosing(observer.election("e").observe()) as leaders,
        second.election("e").campaign(b"old") as leadership,
    ):
        await first.put(b"k", b"1")
        await anext(events), await anext(leaders)
        watched = both.servers.current  # the node that answered first
        cluster.cables[watched].is_cut = True
        await (second, first)[watched].put(b"k", b"2")
        assert (await anext(events)).entry.value == b"2"

        cluster.cables[watched].is_cut = False
        next_leader = asyncio.ensure_future(anext(leaders))
        await cluster.cut()
        await leadership.proclaim(b"new")
        assert (await next_leader).value == b"new"


async def test_a_watched_query_fails_over(cluster_of):
    async with (
        cluster_of(Tickets) as cluster,
        Client(*cluster.addresses) as client,
        aclosing(client.watch_query(Tickets.total)) as totals,
    ):
        assert await anext(totals) == 0

        await cluster.cut()
        await cluster.nodes[1].execute(Tickets.sell, 3)

        assert await anext(totals) == 3


async def test_writes_and_leases_skip_the_node(cluster_of):
    async with cluster_of() as cluster:
        await cluster.cut()

        async with Client(*cluster.addresses) as client:
            await client.put(b"k", b"1")
        async with Client(*cluster.addresses) as client, client.lease(ttl=600) as lease:
            client.servers.current = 0
            await lease._extend("LeaseKeepAlive")
            assert client.servers.current == 1


async def test_a_call_waits_at_the_node_if_no_other_answers(cluster_of):
    async with cluster_of() as cluster, Client(*cluster.addresses) as client:
        await cluster.servers[1].stop()
        await cluster.cut()

        writing = asyncio.ensure_future(client.put(b"k", b"1"))
        assert (await client.status())["shared_log"]["cut_off"]
        await cluster.cut(False)

        await writing


async def test_only_etcd_watches_that_require_a_leader_end(cluster_of):
    async with cluster_of() as cluster, Channel(cluster.addresses[0]) as channel:
        strict, before = await etcd_watch(channel, LEADER), await etcd_watch(channel)

        await cluster.cut()
        with pytest.raises(RpcError, match=NO_LEADER):
            await anext(strict)
        with pytest.raises(RpcError, match=NO_LEADER):
            await etcd_watch(channel, LEADER)
        during = await etcd_watch(channel)
        async with Client(cluster.addresses[1]) as client:
            await client.put(b"k", b"1")
        await cluster.cut(False)

        for call in (before, during):
            assert pb.WatchResponse.FromString(await anext(call)).events[0].kv.value == b"1"
        await etcd_watch(channel, LEADER)


async def test_a_watch_of_d_engine_ends(cluster_of):
    async with cluster_of() as cluster, Channel(cluster.addresses[0]) as channel:
        service = client_pb2.DESCRIPTOR.services_by_name["RaftClientService"].full_name
        call = await channel.open(f"/{service}/Watch", None, None)
        await call.send(client_pb2.WatchRequest(key=b"k").SerializeToString())
        async with Client(cluster.addresses[0]) as client:
            await client.get(b"k")

        await cluster.cut()

        with pytest.raises(RpcError, match="UNAVAILABLE: this node is cut off from the log"):
            await anext(call)


async def test_etcd_calls_answer_as_without_a_leader(cluster_of):
    async with cluster_of() as cluster, Channel(cluster.addresses[0]) as channel:

        async def members():
            answer = await channel.call("/etcdserverpb.Cluster/MemberList", b"")
            return pb.MemberListResponse.FromString(answer).members

        before = await until_result(members, lambda announced: len(announced) >= 2)
        read = pb.RangeRequest(key=b"k", serializable=True).SerializeToString()
        url = f"http://{cluster.addresses[0]}/v3/kv/range"
        request = Request(url, b'{"key": "aw=="}', {"Grpc-Metadata-Hasleader": "true"})

        await cluster.cut()

        answer = await channel.call("/etcdserverpb.Maintenance/Status", b"")
        status = pb.StatusResponse.FromString(answer)
        assert (status.leader, status.errors) == (0, ["etcdserver: no leader"])
        assert await members() == before
        await channel.call("/etcdserverpb.KV/Range", read, metadata={"hasleader": "false"})
        with pytest.raises(RpcError, match=NO_LEADER) as refused:
            await channel.call("/etcdserverpb.KV/Range", read, metadata=LEADER)
        assert refused.value.status is Status.UNAVAILABLE
        with pytest.raises(OSError, match="503") as failed:
            await asyncio.to_thread(urlopen, request)
        failed.value.close()


async def test_pages_tell_the_cause_until_the_log_is_back(cluster_of):
    async with cluster_of() as cluster:

        async def get(path):
            status, _, body = await Monitoring(cluster.nodes[0])("GET", path, {}, b"")
            return status, body.decode()

        await cluster.cut()

        cause = "this node is cut off from the log: the store: unplugged"
        assert await get("/readyz") == (503, cause + "\n")
        assert await get("/livez") == (200, "ok\n")
        assert json.loads((await get("/status"))[1])["problem"] == cause
        assert [one.status().ready for one in cluster.nodes] == [False, True]
        for address, expected in zip(
            cluster.addresses, [(False, cause), (True, None)], strict=True
        ):
            async with Client(address) as client:
                status = await client.status()
            assert (status["ready"], status["problem"]) == expected
        assert "dengine_sm_cut_off 1.0" in (await get("/metrics"))[1]
        await cluster.cut(False)
        assert "dengine_sm_cut_off 0.0" in (await get("/metrics"))[1]


async def test_an_oversized_command_leaves_the_node_ready(cluster_of):
    async with cluster_of() as cluster:
        with pytest.raises(CommitLogError):
            await cluster.nodes[0].propose(bytes(2 << 20))

        assert cluster.nodes[0].status().ready


async def test_a_block_in_the_process_is_interrupted(cluster_of):
    async with cluster_of() as cluster:
        node = cluster.nodes[0]
        with pytest.raises(TimeoutError):
            async with node.unless_cut_off():
                raise TimeoutError

        cluster.cables[0].is_cut = True
        with pytest.raises(CutOffError, match="unplugged"):
            async with node.unless_cut_off():
                await anext(node.events())
