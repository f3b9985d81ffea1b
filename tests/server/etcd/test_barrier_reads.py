"""Linearizable reads of one key or one page through etcd's API, on a shared log."""

import asyncio
import json
from urllib.request import urlopen

import pytest
from support.cut_off_logs import cluster_of  # noqa: F401 - a fixture

from dengine_sm._rpc import Channel, RpcError, Status
from dengine_sm._rpc.etcd import pb
from dengine_sm.errors import CommitLogError
from dengine_sm.kv import KeyValueStateMachine, Put, encode_command
from dengine_sm.log.shared import SharedLog

RANGE, READ = "/etcdserverpb.KV/Range", pb.RangeRequest(key=b"k").SerializeToString()
PAGE = pb.RangeRequest(key=b"k", range_end=b"l", limit=500).SerializeToString()


@pytest.fixture
async def cluster(cluster_of):  # noqa: F811 - the imported fixture
    async with cluster_of() as cluster:
        yield cluster


@pytest.mark.slow
@pytest.mark.parametrize("needs_view", [False, True])
async def test_a_read_sees_the_write_of_another_node(cluster, monkeypatch, needs_view):
    def over_http():
        with urlopen(f"http://{cluster.addresses[0]}/v3/kv/range", b'{"key": "aw=="}') as answer:
            return json.load(answer)["kvs"][0]["value"]

    if needs_view:  # as while a key has expired
        always = property(lambda self: True, lambda self, value: None)
        monkeypatch.setattr(KeyValueStateMachine, "_has_expired_keys", always, raising=False)
    async with Channel(cluster.addresses[0]) as channel:
        for value in (b"0", b"1", b"2", b"3", b"4"):
            await cluster.nodes[1].propose(encode_command(Put(b"k", value)))
            answer = pb.RangeResponse.FromString(await channel.call(RANGE, READ))
            assert [value] == [one.value for one in answer.kvs]
    assert await asyncio.to_thread(over_http) == "NA=="


@pytest.mark.parametrize("read", [READ, PAGE], ids=["key", "page"])
async def test_a_failed_barrier_fails_the_read(cluster, monkeypatch, read):
    async def fail(self):
        raise CommitLogError("unplugged")

    monkeypatch.setattr(SharedLog, "read_barrier", fail)
    async with Channel(cluster.addresses[0]) as channel:
        with pytest.raises(RpcError) as refused:
            await channel.call(RANGE, read)
    assert refused.value.status is Status.UNAVAILABLE


async def test_a_page_that_waits_for_the_log_delays_no_serializable_range(cluster, monkeypatch):
    await cluster.nodes[0].propose(encode_command(Put(b"k", bytes(100_000))))
    is_waiting = asyncio.Event()
    is_reachable = asyncio.Event()
    read_barrier = SharedLog.read_barrier

    async def wait(self):
        is_waiting.set()
        await is_reachable.wait()
        return await read_barrier(self)

    monkeypatch.setattr(SharedLog, "read_barrier", wait)
    serializable = pb.RangeRequest(key=b"k", range_end=b"l", serializable=True)
    async with Channel(cluster.addresses[0]) as channel:
        page = asyncio.create_task(channel.call(RANGE, PAGE))
        await is_waiting.wait()

        assert len(await channel.call(RANGE, serializable.SerializeToString())) > 100_000
        assert not page.done()
        is_reachable.set()
        assert len(await page) > 100_000
