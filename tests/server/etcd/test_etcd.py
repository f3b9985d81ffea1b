"""etcd's API on a real node: what the comparison in `compat/` does not see."""

from __future__ import annotations

import asyncio
import errno
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from server.etcd.calls import EVERYTHING, METHODS, Client, fill
from support.disk import Disk
from support.polling import until_async

from dengine_sm import ClientError, Node, NodeBuilder, NodeConfig
from dengine_sm._rpc import Channel, ClientCall, RpcError, Status
from dengine_sm._rpc.api import node_pb2
from dengine_sm._rpc.etcd import pb
from dengine_sm.client import Client as OwnClient
from dengine_sm.config import NodeSection, ServerSection
from dengine_sm.kv import _events, _execution
from dengine_sm.kv._commands import is_in_range
from dengine_sm.server import NodeServer
from dengine_sm.server._etcd import _services
from dengine_sm.server._key_value import feed


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    async with NodeBuilder(NodeConfig(node=NodeSection(data_dir=tmp_path))).build() as node:
        yield node


@pytest.fixture
async def server(node: Node) -> AsyncIterator[NodeServer]:
    async with NodeServer(node) as server:
        yield server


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


@pytest.mark.slow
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


async def lock_queue_has(client: Client, count: int) -> bool:
    return (await client("Range", pb.RangeRequest(key=b"lock/", range_end=b"lock0"))).count == count


def changes_of(answer: Any) -> list[tuple[int, bytes]]:
    return [(event.kv.mod_revision, event.kv.key) for event in answer.events]


@pytest.mark.slow
async def test_requests_wait_while_the_client_reads_no_answers(
    server: NodeServer, watching: Watching
) -> None:
    refused = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"b", range_end=b"a"))
    for _ in range(4000):
        await watching.call.send(refused.SerializeToString())
    assert server._server is not None
    memory = server._server.memory
    await until_async(lambda: memory.held > 100_000, "the server to hold the requests back")
    for _ in range(4000):
        assert (await watching.next()).canceled


@pytest.mark.slow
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


@pytest.mark.slow
async def test_an_idle_watch_gets_notices(client: Client, watching: Watching) -> None:
    await watching.create(key=b"a", progress_notify=True, start_revision=99)  # not before then
    await watching.create(key=b"a", progress_notify=True)
    revision = await client.put(b"b")

    notices = [await watching.next()]
    while notices[-1].header.revision < revision:  # a notice may precede a slow put
        notices.append(await watching.next())

    assert {(one.watch_id, len(one.events)) for one in notices} == {(1, 0)}
    assert notices[-1].header.revision == revision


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
    await until_async(lambda: lock_queue_has(client, 3))

    impatient.cancel()
    await asyncio.wait([impatient])
    await until_async(lambda: lock_queue_has(client, 2))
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

        feed = server._feed
        await until_async(lambda: not feed._users)
    assert caplog.text == ""


async def test_a_client_of_the_gateway_that_leaves_no_longer_waits_for_a_lock(
    client: Client, server: NodeServer
) -> None:
    held = await client("Lock", pb.LockRequest(name=b"lock"))
    _, writer = await post(server, "/v3/lock/lock", '{"name": "bG9jaw=="}')
    await until_async(lambda: lock_queue_has(client, 2))

    writer.close()
    await writer.wait_closed()
    await client("Unlock", pb.UnlockRequest(key=held.key))

    async with asyncio.timeout(50):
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
    limits = {"max_answer_bytes": 200_000, "max_range_bytes": 500_000}
    async with NodeServer(node, **limits) as server:  # noqa: SIM117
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


NO_SPACE = r"^RESOURCE_EXHAUSTED: etcdserver: mvcc: database space exceeded$"


@pytest.fixture
async def strict(node: Node) -> AsyncIterator[Client]:
    """A client of a server that has 30 keys of 100 KB, and answers of at most 200 KB."""
    await fill(node, 30, 100_000)
    server = NodeServer(node, max_answer_bytes=200_000, max_range_bytes=200_000)
    async with server, Channel(server.address) as channel:
        yield Client(channel)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"sort_order": "ASCEND"}, b"0000"),
        ({"sort_order": "DESCEND"}, b"0029"),
        ({"sort_order": "DESCEND", "sort_target": "CREATE"}, b"0029"),
        ({"min_mod_revision": 12}, b"0010"),
    ],
)
async def test_only_what_a_range_returns_counts_against_its_size(
    strict: Client, options: dict[str, Any], expected: bytes
) -> None:
    answer = await strict("Range", pb.RangeRequest(**EVERYTHING, limit=1, **options))

    assert ([one.key for one in answer.kvs], answer.count, answer.more) == ([expected], 30, True)


@pytest.mark.parametrize(
    "options", [{}, {"limit": 7}, {"limit": 50}, {"revision": 20}, {"count_only": True}]
)
async def test_a_streamed_range_merges_into_the_range_as_it_was(
    node: Node, client: Client, options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_services, "_CHUNK_BYTES", 250_000)
    await fill(node, 20, 100_000)
    request = pb.RangeRequest(**EVERYTHING, **options)
    expected, observed = await client("Range", request), pb.RangeStreamResponse()
    read_page = node.range_page

    async def read_and_write(*args: Any, **kwargs: Any) -> Any:
        page = await read_page(*args, **kwargs)
        await client.put(b"0019", b"later")
        return page

    monkeypatch.setattr(node, "range_page", read_and_write)
    async with client.channel.stream(METHODS["RangeStream"][0], timeout=30) as call:
        await call.send(request.SerializeToString())
        async for chunk in call:
            assert len(chunk) < 400_000
            assert not observed.range_response.HasField("header")
            observed.MergeFromString(chunk)

    assert expected == observed.range_response


async def test_a_transaction_that_only_reads_is_not_logged(node: Node, client: Client) -> None:
    await client.put(b"a", b"1")
    applied, read = node.last_applied, {"request_range": {"key": b"a"}}
    compare = {"key": b"a", "target": "VALUE", "value": b"2"}

    answer = await client(
        "Txn", pb.TxnRequest(compare=[compare], failure=[{"request_txn": {"success": [read]}}])
    )

    assert not answer.succeeded
    assert answer.responses[0].response_txn.responses[0].response_range.kvs[0].value == b"1"
    assert applied == node.last_applied


async def test_a_delete_returns_as_much_as_a_range(
    strict: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_execution, "_ANSWER_BYTES", 1000)
    with pytest.raises(RpcError, match="too large"):
        await strict("DeleteRange", pb.DeleteRangeRequest(**EVERYTHING, prev_kv=True))
    expected = await strict("Range", pb.RangeRequest(key=b"0", range_end=b"0001"))

    request = pb.DeleteRangeRequest(key=b"0", range_end=b"0001", prev_kv=True)
    observed = await strict("DeleteRange", request)

    assert (expected.kvs, 1) == (observed.prev_kvs, observed.deleted)
    assert (await strict("Range", pb.RangeRequest(**EVERYTHING, count_only=True))).count == 29


async def test_a_watch_gets_no_compacted_value(client: Client, watching: Watching) -> None:
    revisions = [await client.put(b"a", value) for value in (b"1", b"2", b"3")]
    await client("Compact", pb.CompactionRequest(revision=revisions[1]))

    await watching.create(key=b"a", start_revision=revisions[1], prev_kv=True)

    assert [one.prev_kv.value for one in (await watching.next()).events] == [b"", b"2"]


async def test_a_replay_builds_each_event_once(
    node: Node, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await fill(node, 500, 100)
    monkeypatch.setattr(feed, "_UNREAD_BYTES", 2000)
    built, event_of = [], _events._Change.event
    monkeypatch.setattr(_events._Change, "event", lambda one: built.append(one) or event_of(one))

    async with client.channel.stream(METHODS["Watch"][0], timeout=30) as call:
        watching, seen = Watching(call), 0
        await watching.create(**EVERYTHING, start_revision=1)
        while seen < 500:
            seen += len((await watching.next()).events)

    assert len(built) == 500


async def test_a_large_revision_reaches_each_watcher_whole(
    node: Node, client: Client, watching: Watching, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feed, "_MANY_EVENTS", 10)
    monkeypatch.setattr(_events, "_FEW_RECORDS", 10)
    await fill(node, 50, 1)
    for key, end in ((b"0007", b""), (b"001", b"0013"), (b"002", b"\0"), (b"other", b"")):
        await watching.create(key=key, range_end=end)

    await client("DeleteRange", pb.DeleteRangeRequest(**EVERYTHING))
    await client.put(b"other")

    observed: dict[int, list[bytes]] = {0: [], 1: [], 2: [], 3: []}
    while not all(observed.values()) or observed[2][-1] != b"other":
        answer = await watching.next()
        observed[answer.watch_id] += [one.kv.key for one in answer.events]
    keys = [*(b"%04d" % number for number in range(50)), b"other"]
    assert observed == {0: keys[7:8], 1: keys[10:13], 2: keys[20:], 3: keys[50:]}


async def get(address: str, path: str) -> tuple[int, bytes]:
    reader, writer = await asyncio.open_connection(*address.split(":"))
    writer.write(f"GET {path} HTTP/1.0\r\n\r\n".encode())
    head, _, body = (await reader.read()).partition(b"\r\n\r\n")
    writer.close()
    return int(head.split()[1]), body


async def test_the_quota_refuses_new_data_until_the_alarm_is_disarmed(tmp_path: Path) -> None:
    settings = ServerSection(quota_bytes=1_000_000)
    config = NodeConfig(node=NodeSection(data_dir=tmp_path), server=settings)
    async with (
        NodeBuilder(config).build() as node,
        NodeServer(node) as server,
        Channel(server.address) as channel,
        OwnClient(server.address) as own,
    ):
        client = Client(channel)
        puts = [client.put(b"%d" % number, bytes(100_000)) for number in range(8)]
        await asyncio.gather(*puts)
        with pytest.raises(RpcError, match=NO_SPACE):
            await client.put(b"large", bytes(300_000))
        for name, request in {
            "Put": pb.PutRequest(key=b"a", lease=5),
            "Txn": pb.TxnRequest(failure=[{"request_put": {"key": b"a"}}]),
            "LeaseGrant": pb.LeaseGrantRequest(TTL=5),
        }.items():
            with pytest.raises(RpcError, match=NO_SPACE):
                await client(name, request)
        with pytest.raises(ClientError, match="database space exceeded"):
            await own.put(b"a", b"")
        status = await client("Status", pb.StatusRequest())
        assert status.errors == [f"memberID: {status.leader} alarm: NOSPACE"]
        assert (status.dbSize, status.dbSizeQuota) == (node.state_bytes(), 1_000_000)
        unhealthy = 503, b'{"health":"false","reason":"ALARM NOSPACE"}'
        assert await get(server.address, "/health") == unhealthy
        for path in ("/health?exclude=NOSPACE", "/readyz/linearizable_read"):
            assert (await get(server.address, path))[0] == 200

        await own.delete(b"0")
        await client("DeleteRange", pb.DeleteRangeRequest(**EVERYTHING))
        await client("Compact", pb.CompactionRequest(revision=(await node.revisions())[0]))
        answer = await channel.call("/dengine_sm.v1.NodeService/Defragment", b"")
        assert node_pb2.DefragmentResponse.FromString(answer).after_bytes == node.state_bytes()
        (alarm,) = (await client("Alarm", pb.AlarmRequest())).alarms
        disarm = pb.AlarmRequest(action="DEACTIVATE", memberID=alarm.memberID, alarm=alarm.alarm)
        await client("Alarm", disarm)

        await client.put(b"a")


async def test_a_full_disk_raises_the_alarm_until_a_write_succeeds(
    tmp_path: Path, client: Client
) -> None:
    with Disk(tmp_path) as disk:
        disk.refuse(errno.ENOSPC, 0)
        with pytest.raises(RpcError, match=NO_SPACE):
            await client.put(b"a")
        (alarm,) = (await client("Alarm", pb.AlarmRequest())).alarms
        assert alarm.alarm == pb.AlarmRequest(alarm="NOSPACE").alarm

    await client.put(b"a")

    assert not (await client("Alarm", pb.AlarmRequest())).alarms


async def test_headers_have_the_id_of_the_store(node: Node, client: Client) -> None:
    assert node.cluster_id == (await client("Put", pb.PutRequest(key=b"a"))).header.cluster_id


async def test_a_machine_without_read_transaction_answers_through_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr("dengine_sm.kv.KeyValueStateMachine.read_transaction")
    node = NodeBuilder(NodeConfig(node=NodeSection(data_dir=tmp_path))).build()
    async with node, NodeServer(node) as server, Channel(server.address) as channel:
        request = pb.TxnRequest(success=[{"request_range": {"key": b"a"}}])

        assert (await Client(channel)("Txn", request)).succeeded
