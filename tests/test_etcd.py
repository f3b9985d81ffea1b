"""etcd's API on a real node: what the comparison in `compat/` does not see."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from dengine_sm import Node, NodeBuilder, NodeConfig
from dengine_sm.config import NodeSection
from dengine_sm.etcd import feed
from dengine_sm.etcd.messages import SERVICES, pb
from dengine_sm.kv.commands import is_in_range
from dengine_sm.rpc import Channel, ClientCall, RpcError, Status
from dengine_sm.server import NodeServer

METHODS = {
    method.name: (f"/{service.full_name}/{method.name}", method.output_type.name)
    for service in SERVICES
    for method in service.methods
}


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    async with NodeBuilder(NodeConfig(node=NodeSection(data_dir=tmp_path))).build() as node:
        yield node


@pytest.fixture
async def server(node: Node) -> AsyncIterator[NodeServer]:
    async with NodeServer(node) as server:
        yield server


class Client:
    """Calls etcd's methods by name."""

    def __init__(self, channel: Channel) -> None:
        self.channel = channel

    async def __call__(self, name: str, request: Any) -> Any:
        path, answer = METHODS[name]
        return getattr(pb, answer).FromString(
            await self.channel.call(path, request.SerializeToString())
        )

    async def put(self, key: bytes, value: bytes = b"") -> int:
        answer = await self("Put", pb.PutRequest(key=key, value=value))
        return int(answer.header.revision)


@pytest.fixture
async def client(server: NodeServer) -> AsyncIterator[Client]:
    async with Channel(server.address) as channel:
        yield Client(channel)


class Watching:
    """A stream of watches."""

    def __init__(self, call: ClientCall) -> None:
        self.call = call

    async def create(self, **fields: Any) -> Any:
        request = pb.WatchRequest(create_request=pb.WatchCreateRequest(**fields))
        await self.call.send(request.SerializeToString())
        return await self.next()

    async def ask_for_progress(self) -> None:
        request = pb.WatchRequest(progress_request=pb.WatchProgressRequest())
        await self.call.send(request.SerializeToString())

    async def next(self) -> Any:
        return pb.WatchResponse.FromString(await anext(self.call))


@pytest.fixture
async def watching(client: Client) -> AsyncIterator[Watching]:
    async with client.channel.stream(METHODS["Watch"][0], timeout=30) as call:
        yield Watching(call)


async def test_each_watch_gets_every_change_once_and_in_order(
    server: NodeServer, client: Client, watching: Watching, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also those that begin in the past, or are too slow and read from the history."""
    monkeypatch.setattr(feed, "_UNREAD_BYTES", 2000)

    async def write(keys: int) -> None:
        for _ in range(60):
            puts = [pb.PutRequest(key=b"%d" % key, value=b"x" * 100) for key in range(keys)]
            await client(
                "Txn", pb.TxnRequest(success=[pb.RequestOp(request_put=one) for one in puts])
            )

    await asyncio.gather(write(1), write(5))
    asked = [
        (key, end, start)
        for key, end in ((b"0", b""), (b"\0", b"\0"), (b"1", b"3"))
        for start in (2, 50, 0, 200)
    ]
    seen: dict[int, list[tuple[int, bytes]]] = {}
    for key, end, start in asked:
        answer = await watching.create(key=key, range_end=end, start_revision=start)
        while not answer.created:
            seen[answer.watch_id] += changes_of(answer)
            answer = await watching.next()
        seen[answer.watch_id] = []
    await asyncio.gather(*map(write, (2, 3, 4)))  # nobody reads meanwhile
    assert server._server is not None
    assert server._server.memory.unsent < 100_000, "the server keeps all that is not read"
    last = 1 + 5 * 60
    while any(not changes or changes[-1][0] < last for changes in seen.values()):
        answer = await watching.next()
        changes, before = changes_of(answer), seen[answer.watch_id]
        assert not before or before[-1][0] < changes[0][0], "a revision came in two parts"
        before += changes

    everything = seen[asked.index((b"\0", b"\0", 2))]
    assert len(everything) == 60 * (1 + 5 + 2 + 3 + 4)
    assert everything == sorted(everything)
    for changes, (key, end, start) in zip(seen.values(), asked, strict=True):
        assert changes == [
            (revision, changed)
            for revision, changed in everything
            if revision >= (start or 122) and is_in_range(changed, key, end)
        ]


def changes_of(answer: Any) -> list[tuple[int, bytes]]:
    return [(event.kv.mod_revision, event.kv.key) for event in answer.events]


async def test_requests_wait_while_the_client_reads_no_answers(
    server: NodeServer, watching: Watching
) -> None:
    refused = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"b", range_end=b"a"))
    for _ in range(4000):
        await watching.call.send(refused.SerializeToString())
    await asyncio.sleep(1)
    assert server._server is not None
    assert server._server.memory.held > 100_000, "the server keeps thousands of answers"
    for _ in range(4000):
        assert (await watching.next()).canceled


async def test_progress_is_told_after_the_changes_before_it(
    client: Client, watching: Watching
) -> None:
    await watching.create(key=b"a")
    for number in range(200):
        revision = await client.put(b"a")
        if number % 20 == 0:
            await watching.ask_for_progress()

    newest = told = 0
    while newest < revision:
        answer = await watching.next()
        if answer.events:
            newest = answer.events[-1].kv.mod_revision
            assert answer.events[0].kv.mod_revision > told
        else:
            assert answer.watch_id == -1
            told = answer.header.revision
    assert told


async def test_an_idle_watch_gets_notices(client: Client, watching: Watching) -> None:
    await watching.create(key=b"a", progress_notify=True, start_revision=99)  # not before then
    await watching.create(key=b"a", progress_notify=True)
    revision = await client.put(b"b")

    notice = await watching.next()

    assert (notice.watch_id, notice.header.revision, len(notice.events)) == (1, revision, 0)


async def test_large_revisions_come_in_fragments_if_the_client_asks(
    client: Client, watching: Watching
) -> None:
    await watching.create(key=b"\0", range_end=b"\0", fragment=True)
    await watching.create(key=b"\0", range_end=b"\0")
    puts = [pb.PutRequest(key=b"%d" % number, value=bytes(500_000)) for number in range(5)]
    await client("Txn", pb.TxnRequest(success=[pb.RequestOp(request_put=put) for put in puts]))

    answers = [await watching.next() for _ in range(4)]

    assert [(one.watch_id, one.fragment, len(one.events)) for one in answers] == [
        (0, True, 2),
        (0, True, 2),
        (0, False, 1),
        (1, False, 5),
    ]


async def test_watches_end_when_the_node_stops(
    client: Client, node: Node, watching: Watching
) -> None:
    await watching.create(key=b"a")

    await node.stop()

    with pytest.raises(RpcError, match=r"^UNAVAILABLE: etcdserver: server stopped$"):
        await watching.next()


async def test_a_lock_has_one_holder_and_the_next_one_follows(client: Client) -> None:
    leases = [(await client("LeaseGrant", pb.LeaseGrantRequest(TTL=60))).ID for _ in range(3)]
    requests = [pb.LockRequest(name=b"lock", lease=lease) for lease in leases]
    held = await client("Lock", requests[0])
    impatient = asyncio.create_task(client("Lock", requests[1]))
    patient = asyncio.create_task(client("Lock", requests[2]))
    queue = pb.RangeRequest(key=b"lock/", range_end=b"lock0")
    while (await client("Range", queue)).count < 3:
        await asyncio.sleep(0.01)

    impatient.cancel()
    await asyncio.wait([impatient])
    while (await client("Range", queue)).count > 2:
        await asyncio.sleep(0.01)
    assert not patient.done()
    await client("Unlock", pb.UnlockRequest(key=held.key))

    assert (await patient).key == b"lock/%x" % leases[2]


async def test_a_watch_from_a_negative_revision_is_refused(watching: Watching) -> None:
    refused = await watching.create(key=b"a", start_revision=-1)

    assert (refused.watch_id, refused.created, refused.canceled) == (-1, True, True)
    assert refused.cancel_reason == "etcdserver: mvcc: required revision has been compacted"


async def test_maintenance_of_an_empty_store(client: Client) -> None:
    assert (await client("Hash", pb.HashRequest())).hash != 0
    # etcd sends none, and a client's tests ask for that.
    assert not (await client("Defragment", pb.DefragmentRequest())).HasField("header")


async def test_leases_are_listed_in_the_order_in_which_they_end(client: Client) -> None:
    for lease, ttl_s in ((1, 60), (2, 30), (3, 90)):
        await client("LeaseGrant", pb.LeaseGrantRequest(ID=lease, TTL=ttl_s))

    listed = (await client("LeaseLeases", pb.LeaseLeasesRequest())).leases

    assert [one.ID for one in listed] == [2, 1, 3]


async def test_followers_hear_who_leads(client: Client) -> None:
    leases = [(await client("LeaseGrant", pb.LeaseGrantRequest(TTL=60))).ID for _ in range(2)]
    first, second = (
        pb.CampaignRequest(name=b"e", lease=lease, value=b"%d" % number)
        for number, lease in enumerate(leases)
    )
    leader = (await client("Campaign", first)).leader
    next_one = asyncio.create_task(client("Campaign", second))
    async with client.channel.stream(METHODS["Observe"][0], timeout=30) as call:
        await call.send(pb.LeaderRequest(name=b"e").SerializeToString())

        async def heard() -> bytes:
            value: bytes = pb.LeaderResponse.FromString(await anext(call)).kv.value
            return value

        assert await heard() == b"0"
        await client("Proclaim", pb.ProclaimRequest(leader=leader, value=b"zero"))
        assert await heard() == b"zero"
        await client("LeaseRevoke", pb.LeaseRevokeRequest(ID=leases[0]))
        assert await heard() == b"1"
    await next_one
    with pytest.raises(RpcError, match="election: not leader") as refused:
        await client("Proclaim", pb.ProclaimRequest(leader=leader, value=b""))
    assert refused.value.status is Status.UNKNOWN


async def post(server: NodeServer, path: str, body: str) -> tuple[asyncio.StreamReader, Any]:
    host, _, port = server.address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    head = f"POST {path} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {len(body)}\r\n\r\n"
    writer.write((head + body).encode())
    return reader, writer


async def test_the_gateway_tells_changes_until_the_client_leaves(
    client: Client, server: NodeServer, caplog: pytest.LogCaptureFixture
) -> None:
    request = '{"create_request": {"key": "YQ=="}}'
    async with asyncio.timeout(20):
        reader, writer = await post(server, "/v3/watch", request)
        while b'"created":true' not in await reader.readline():
            pass
        revision = await client.put(b"a", b"1")
        while b"events" not in (line := await reader.readline()):
            pass
        (event,) = json.loads(line)["result"]["events"]
        assert event["kv"] == {
            "key": "YQ==",
            "value": "MQ==",
            "create_revision": str(revision),
            "mod_revision": str(revision),
            "version": "1",
        }

        writer.close()

        feed = server._etcd._store.feed
        while feed._users:
            await asyncio.sleep(0.05)
    assert caplog.text == ""


async def test_a_client_of_the_gateway_that_leaves_no_longer_waits_for_a_lock(
    client: Client, server: NodeServer
) -> None:
    queue = pb.RangeRequest(key=b"lock/", range_end=b"lock0")
    held = await client("Lock", pb.LockRequest(name=b"lock"))
    _, writer = await post(server, "/v3/lock/lock", '{"name": "bG9jaw=="}')
    while (await client("Range", queue)).count < 2:
        await asyncio.sleep(0.01)

    writer.close()
    await writer.wait_closed()
    await client("Unlock", pb.UnlockRequest(key=held.key))

    async with asyncio.timeout(10):
        await client("Lock", pb.LockRequest(name=b"lock"))


async def test_the_gateway_refuses_with_the_statuses_of_etcd(server: NodeServer) -> None:
    async def status(path: str, body: str) -> bytes:
        reader, writer = await post(server, path, body)
        line = await reader.readline()
        writer.close()
        return line.split()[1]

    assert await status("/v3/kv/put", '{"key": ""}') == b"400"
    assert await status("/v3/kv/put", r'{"key": "YWJj\nYQ==\n"}') == b"200"
    assert await status("/v3/lock/unlock", "{}") == b"400"
    assert await status("/v3/kv/put", "{") == b"400"
    assert await status("/v3/kv/range", '{"key": "YQ==", "sort_order": 7}') == b"400"
    for key, expected in {"app:name": b"400", "_-8": b"200", "+/8=": b"200"}.items():
        put = f'{{"success": [{{"requestPut": {{"key": "{key}"}}}}]}}'
        assert await status("/v3/kv/txn", put) == expected
    for body in ("[" * 100_000, "5", '{"success": [' + "{}, " * 10_000 + "{}]}"):
        assert await status("/v3/kv/txn", body) == b"400"
    assert await status("/v3/kv/range", '{"key": "YQ=="}' + " {}" * 200_000 + "{") == b"200"
    assert await status("/v3/lease/revoke", '{"ID": "5"}') == b"404"
    assert await status("/v3/cluster/member/add", "") == b"501"
    assert await status("/v3beta/kv/range", '{"key": "YQ==", "unknown": 1}') == b"200"
    reader, writer = await post(server, "/v3/kv/unknown", "{}")
    assert b"404" in await reader.readline()
    assert b"application/json" in await reader.readuntil(b"\r\n\r\n")
    writer.close()


async def test_a_range_is_complete_or_refused(node: Node) -> None:
    async with NodeServer(node, max_answer_bytes=500_000) as server:  # noqa: SIM117
        async with Channel(server.address) as channel:  # one that knows the address
            client = Client(channel)
            for number in range(4):
                await client.put(b"%d" % number, b"v" * 120_000)

            found = await client("Range", pb.RangeRequest(key=b"0", range_end=b"\0"))
            hashed = await client("HashKV", pb.HashKVRequest())
            await client.put(b"4", b"v" * 120_000)

            assert [one.key for one in found.kvs] == [b"0", b"1", b"2", b"3"]
            assert (found.count, found.more) == (4, False)
            with pytest.raises(RpcError, match="more than 500000 bytes: set a limit") as refusal:
                await client("Range", pb.RangeRequest(key=b"0", range_end=b"\0"))
            assert refusal.value.status is Status.RESOURCE_EXHAUSTED
            for fields, keys in (({"limit": 3}, 3), ({"keys_only": True}, 5)):
                request = pb.RangeRequest(key=b"0", range_end=b"\0", **fields)
                assert len((await client("Range", request)).kvs) == keys
            past = pb.HashKVRequest(revision=hashed.header.revision)
            assert (await client("HashKV", past)).hash == hashed.hash
