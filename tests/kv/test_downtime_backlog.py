"""A start does not wait for the deletes of many expired keys, and no call sees those keys."""

import asyncio
from contextlib import aclosing

import pytest
from support.nodes import ENGINES, node_on
from support.polling import until_async

from dengine_sm import CommitLogError, ManualClock, NodeBuilder, NodeConfig, ReadConsistency
from dengine_sm._rpc import Channel
from dengine_sm._rpc.etcd import pb
from dengine_sm.client import Client
from dengine_sm.config import NodeSection
from dengine_sm.kv import (
    Compare,
    CompareAndSwap,
    Delete,
    GrantLease,
    InSession,
    KeyValueStateMachine,
    MemoryEngine,
    OpenSession,
    Put,
    Range,
    Transaction,
    _downtime,
    decode_answer,
    encode_command,
    read_snapshot,
)
from dengine_sm.log._embedded.writer import FileLog
from dengine_sm.node._start import downtime
from dengine_sm.server import NodeServer

EXPIRED = [b"", b"\0", b"a", b"b", b"d", b"e", b"f", b"z"]
LIVE = [b"c", b"leased", b"long"]
ALL = Range(b"", b"\0")
EVENTUAL = ReadConsistency.EVENTUAL


@pytest.fixture
def backend():
    return "file"


@pytest.fixture
def timer(monkeypatch):
    """Keeps the node's timer from deleting the backlog, until it is set."""
    may_delete = asyncio.Event()
    delete = downtime._KeysAfterDowntime._delete

    async def delete_later(self, leases):
        await may_delete.wait()
        await delete(self, leases)

    monkeypatch.setattr(downtime._KeysAfterDowntime, "_delete", delete_later)
    monkeypatch.setattr(downtime, "_LEAST_BACKLOG", 4)
    monkeypatch.setattr(_downtime, "_PAGE_ROWS", 3)
    return may_delete


@pytest.fixture
async def node(tmp_path, backend, timer):
    clock = ManualClock()
    async with node_on(tmp_path, backend, clock=clock) as first:
        for command in (
            *(Put(key, b"old", 10_000) for key in EXPIRED),
            Put(b"c", b"live"),
            Put(b"long", b"live", 100_000),
            GrantLease(10_000, 7),
            Put(b"leased", b"live", lease=7),
        ):
            assert (await send(first, command)).succeeded
    clock.advance(60)

    async with node_on(tmp_path, backend, clock=clock) as second:
        assert stored_count(second) == len(EXPIRED + LIVE)
        yield second


async def send(node, command):
    return await node.propose(encode_command(command))


def stored_count(node):
    return node._core.manager.machine.len()


def keys_in(answer):
    return [entry.key for entry in answer.entries]


@pytest.mark.parametrize("backend", ENGINES)
async def test_a_call_deletes_only_the_expired_keys_that_it_names(node):
    assert await node.count() == len(LIVE)
    assert await node.read(b"") is None
    assert await node.read(b"a", consistency=EVENTUAL) is None
    assert await node.read_many([b"b", b"c"]) == [None, b"live"]
    assert (await node.scan(b"d")).entries == ()
    assert stored_count(node) == len(EXPIRED + LIVE) - 4

    assert keys_in(await node.range(ALL)) == LIVE


async def test_the_timer_deletes_the_rest_and_reads_are_immediate_again(node, timer):
    assert node.immediate_get() is None
    assert node.entry_at_once(b"a") is None

    timer.set()
    await until_async(node.immediate_get)

    assert stored_count(node) == len(LIVE)


async def test_a_later_page_has_no_expired_key(node):
    first = await node.range_page(Range(b"", b"\0", limit=1), 1000)
    rest = await node.range(Range(b"d", b"\0", revision=first.revision))

    assert keys_in(first) + keys_in(rest) == LIVE


async def test_a_read_only_transaction_sees_no_expired_key(node):
    is_absent = Compare(b"a", "version", "=", 0)
    answer = await node.read_transaction(Transaction((is_absent,), (Range(b"b", b"e"),)), 1000)

    assert answer.succeeded
    assert keys_in(answer.answers[0]) == [b"c"]


async def test_the_lease_of_an_expired_key_has_ended(node):
    assert await node.lease(-1) is None
    assert (await node.lease(7)).keys == (b"leased",)


async def test_commands_see_no_expired_key(node):
    session = int.from_bytes((await send(node, OpenSession())).value)
    nested = Transaction((Compare(b"d", "create", "=", 0),), (Delete(b"f", b"g"),))

    assert (await send(node, InSession(session, 1, CompareAndSwap(b"a", None, b"")))).succeeded
    assert not (await send(node, Put(b"b", None))).succeeded
    assert not (await node.propose(b"malformed")).succeeded
    [answer] = decode_answer((await send(node, Transaction(success=(nested,)))).value).answers
    assert answer.succeeded
    assert answer.answers[0].deleted == 0


async def test_puts_keep_their_order_and_follow_the_delete_in_a_watch(node, timer):
    revision, _ = await node.revisions()
    puts = [encode_command(Put(b"z", b"%d" % number)) for number in range(3)]
    await asyncio.gather(*map(node.submit, puts))
    timer.set()
    await node.tick()

    async with aclosing(node.events(revision + 1, b"z", b"")) as pages:
        _, [deleted, *written] = await anext(pages)

    assert deleted.entry is None
    expected = [(1, b"0"), (2, b"1"), (3, b"2")]
    assert [(event.entry.version, event.entry.value) for event in written] == expected


async def test_a_put_of_another_host_into_a_deleted_range_stays(node, monkeypatch):
    deletes_in = _downtime.Downtime.deletes_in

    def after_a_put(self, *arguments):
        monkeypatch.setattr(_downtime.Downtime, "deletes_in", deletes_in)
        deletes, rest = deletes_in(self, *arguments)
        return [encode_command(Put(b"dd", b"new")), *deletes], rest

    monkeypatch.setattr(_downtime.Downtime, "deletes_in", after_a_put)

    assert keys_in(await node.range(Range(b"d", b"g"))) == [b"dd"]


async def test_a_call_that_needs_a_refused_delete_fails(node, monkeypatch):
    async def refuse(self, batch):
        batch.fail(CommitLogError("the disk is full"))

    with monkeypatch.context() as patches:
        patches.setattr(FileLog, "append", refuse)
        assert await node.read(b"c") == b"live"
        for call in node.read(b"a"), send(node, Put(b"a", b"new")):
            with pytest.raises(CommitLogError, match=r"expired during a downtime.*disk is full"):
                await call

    assert await node.read(b"a") is None


@pytest.mark.parametrize("has_room_again", [False, True])
async def test_a_start_on_a_full_log_serves_no_expired_key(tmp_path, monkeypatch, has_room_again):
    async def refuse(self, batch):
        batch.fail(CommitLogError("the disk is full"))

    clock = ManualClock()
    async with node_on(tmp_path, clock=clock) as node:
        await send(node, Put(b"a", b"old", 10_000))
        await send(node, Put(b"long", b"live", 100_000))
    clock.advance(60)
    monkeypatch.setattr(FileLog, "append", refuse)

    async with node_on(tmp_path, clock=clock) as node:
        assert await node.read(b"long") == b"live"
        assert await node.count() == 1
        if has_room_again:
            monkeypatch.undo()
            assert (await send(node, CompareAndSwap(b"a", None, b"new"))).succeeded
        else:
            with pytest.raises(CommitLogError, match="expired during a downtime"):
                await node.read(b"a")


async def test_a_subclass_has_no_backlog_since_it_may_read_any_key(tmp_path):
    class Store(KeyValueStateMachine):
        def __init__(self, directory):
            super().__init__(directory, MemoryEngine(directory))

    clock = ManualClock()
    config = NodeConfig(NodeSection(data_dir=tmp_path))
    node = NodeBuilder(config).state_machine(Store).clock(clock).build()
    async with node:
        puts = [Put(b"%d" % number, b"", 10_000) for number in range(300)]
        await node.propose_many([*map(encode_command, puts)])
    clock.advance(60)

    async with node:
        assert stored_count(node) == 0


async def test_a_snapshot_lists_no_expired_key(node):
    await node.take_snapshot()

    directory = node._core.snapshotter.newest.snapshot.directory
    assert [key for key, _, _ in read_snapshot(directory)] == LIVE


async def test_a_server_serves_no_expired_key(node):
    async def etcd_range(key, **options):
        request = pb.RangeRequest(key=key, **options).SerializeToString()
        response = pb.RangeResponse.FromString(await etcd.call("/etcdserverpb.KV/Range", request))
        return [entry.key for entry in response.kvs]

    async with (
        NodeServer(node) as server,
        Client(server.address) as client,
        Channel(server.address) as etcd,
    ):
        assert int((await client.status())["entries"]) == len(LIVE)
        assert await client.get(b"a") is None
        assert await client.get_many([b"b", b"c"]) == [None, b"live"]
        assert await etcd_range(b"d") == []
        assert await etcd_range(b"e", serializable=True) == []
        assert await etcd_range(b"\0", range_end=b"\0", limit=10_000) == LIVE
