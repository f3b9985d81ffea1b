"""The gRPC server on a real node: d-engine's wire format, refusals, bad input, stopping."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest

pytest.importorskip("grpc")

import grpc
from google.protobuf.descriptor_pool import DescriptorPool
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2
from support.polling import until_async
from support.stubs import Stub

from dengine_sm import Node, NodeBuilder, NodeConfig, ServerError
from dengine_sm._rpc import Call, _frames
from dengine_sm._rpc._messages import PREFIX
from dengine_sm._rpc.api import client_pb2 as pb
from dengine_sm._rpc.api import cluster_pb2, node_pb2
from dengine_sm.config import NodeSection, ServerSection
from dengine_sm.kv import Compact, Delete, Put, Range, Transaction, encode_command
from dengine_sm.server import Access, NodeServer

SERVICE = "/d_engine.client.RaftClientService/"
MAX_BYTES = 5_000_000


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    async with NodeBuilder(NodeConfig(node=NodeSection(data_dir=tmp_path))).build() as node:
        yield node


@pytest.fixture
async def server(node: Node) -> AsyncIterator[NodeServer]:
    async with NodeServer(node, max_request_bytes=MAX_BYTES, max_answer_bytes=MAX_BYTES) as server:
        yield server


@pytest.fixture
async def channel(server: NodeServer) -> AsyncIterator[grpc.aio.Channel]:
    async with grpc.aio.insecure_channel(server.address) as channel:
        yield channel


@pytest.fixture
def kv(channel: grpc.aio.Channel) -> Any:
    return Stub(channel, pb.DESCRIPTOR.services_by_name["RaftClientService"])


@pytest.fixture
def own(channel: grpc.aio.Channel) -> Any:
    return Stub(channel, node_pb2.DESCRIPTOR.services_by_name["NodeService"])


def insert(key: bytes, value: bytes, ttl_secs: int = 0) -> pb.ClientWriteRequest:
    operation = pb.WriteCommand.Insert(key=key, value=value, ttl_secs=ttl_secs)
    return pb.ClientWriteRequest(command=pb.WriteCommand(insert=operation))


def swap(key: bytes, expected: bytes | None, new: bytes) -> pb.ClientWriteRequest:
    operation = pb.WriteCommand.CompareAndSwap(key=key, expected_value=expected, new_value=new)
    return pb.ClientWriteRequest(command=pb.WriteCommand(compare_and_swap=operation))


async def test_bytes_of_a_d_engine_client_are_answered_in_kind(channel: grpc.aio.Channel) -> None:
    calls = [
        (
            "HandleClientWrite",
            b"\x08\x01\x12\x0a\x0a\x08\x0a\x01k\x12\x01v\x18\x05",
            b"\x12\x02\x08\x01",
        ),
        ("HandleClientWrite", b"\x12\x0a\x1a\x08\x0a\x01k\x12\x00\x1a\x01n", b"\x12\x00"),
        (
            "HandleClientRead",
            b"\x12\x01k\x12\x06absent\x18\x01",
            b"\x1a\x08\x0a\x06\x0a\x01k\x12\x01v",
        ),
        ("HandleClientScan", b"\x12\x01k", b"\x0a\x06\x0a\x01k\x12\x01v\x10\x02"),
        ("HandleClientWrite", b"\x12\x05\x12\x03\x0a\x01k", b"\x12\x02\x08\x01"),
        ("HandleClientRead", b"\x12\x01k\x18\x02", b"\x1a\x00"),
    ]

    observed = [await channel.unary_unary(SERVICE + name)(request) for name, request, _ in calls]

    assert observed == [answer for *_, answer in calls]


async def test_a_watch_and_a_scan_count_the_same_revisions(kv: Any, node: Node) -> None:
    await kv.HandleClientWrite(insert(b"/a/1", b"old"))
    prefix = kv.Watch(pb.WatchRequest(key=b"/a/", prefix=True, prev_kv=True), timeout=20)
    one = kv.Watch(pb.WatchRequest(key=b"/a/1"), timeout=20)
    await asyncio.gather(prefix.initial_metadata(), one.initial_metadata())

    await node.propose_many([b""] * 5)  # entries without a revision
    for key in (b"/a/1", b"/b", b"/a/11"):
        await kv.HandleClientWrite(insert(key, b"new"))
    scan = await kv.HandleClientScan(pb.ScanRequest(prefix=b"/a/"))
    await node.propose(encode_command(Delete(b"/a/1")))

    deleted = pb.WATCH_EVENT_TYPE_DELETE
    assert scan.revision == 5
    assert [await prefix.read() for _ in range(3)] == [
        pb.WatchResponse(key=b"/a/1", value=b"new", revision=3, prev_value=b"old"),
        pb.WatchResponse(key=b"/a/11", value=b"new", revision=5),
        pb.WatchResponse(key=b"/a/1", event_type=deleted, revision=6, prev_value=b"new"),
    ]
    assert [await one.read() for _ in range(2)] == [
        pb.WatchResponse(key=b"/a/1", value=b"new", revision=3),
        pb.WatchResponse(key=b"/a/1", event_type=deleted, revision=6),
    ]


async def test_a_watch_that_has_missed_a_change_is_cancelled(kv: Any, node: Node) -> None:
    watch = kv.Watch(pb.WatchRequest(key=b"k"), timeout=20)
    await watch.initial_metadata()

    await node.propose_many([*map(encode_command, [Put(b"k", b""), Put(b"k", b""), Compact(3)])])

    [ended] = [response async for response in watch]
    assert (ended.event_type, ended.error) == (pb.WATCH_EVENT_TYPE_CANCELED, 5001)


@pytest.mark.slow
async def test_idle_watches_report_and_end_with_the_node(
    kv: Any, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dengine_sm.server._calls._PROGRESS_S", 0.05)
    keys = kv.Watch(pb.WatchRequest(key=b"k"), timeout=20)
    members = kv.WatchMembership(pb.WatchMembershipRequest(), timeout=20)
    assert (await anext(aiter(keys))).event_type == pb.WATCH_EVENT_TYPE_PROGRESS
    assert len((await anext(aiter(members))).members) == 1

    await node.stop()

    for watch in (keys, members):
        with pytest.raises(grpc.aio.AioRpcError, match="UNAVAILABLE"):
            _ = [response async for response in watch]


async def test_answered_calls_are_freed_without_garbage_collection(own: Any) -> None:
    """Collections count objects, not bytes: large requests would pile up between them."""
    request = node_pb2.ApplyCommandsRequest(commands=[encode_command(Put(b"k", b"v"))])
    gc.collect()
    gc.disable()
    try:
        before = sum(type(one) is Call for one in gc.get_objects())
        for _ in range(20):
            await own.ApplyCommands(request, timeout=20)
        kept = sum(type(one) is Call for one in gc.get_objects()) - before
    finally:
        gc.enable()

    assert kept <= 1


async def test_d_engine_clients_find_their_leader(
    channel: grpc.aio.Channel, server: NodeServer
) -> None:
    service = cluster_pb2.DESCRIPTOR.services_by_name["ClusterManagementService"]
    stub = Stub(channel, service)

    members = await stub.GetClusterMetadata(cluster_pb2.MetadataRequest())
    leader = await stub.DiscoverLeader(cluster_pb2.LeaderDiscoveryRequest())

    [member] = members.nodes
    assert (member.id, member.address) == (members.current_leader_id, server.address)
    assert (member.role, member.status) == (3, 3)  # leader, active
    assert leader.leader_id == member.id
    assert (leader.leader_address, leader.term) == (member.address, 1)


@pytest.mark.parametrize(("advertise", "expected"), [("db:9081", "db:9081"), ("", None)])
async def test_a_server_that_listens_everywhere_names_an_address(
    node: Node, advertise: str, expected: str | None
) -> None:
    access = Access(ServerSection(allow_insecure=True), node)
    async with (
        NodeServer(node, listen="0.0.0.0:0", advertise=advertise, access=access) as server,
        grpc.aio.insecure_channel(server.address) as channel,
    ):
        service = cluster_pb2.DESCRIPTOR.services_by_name["ClusterManagementService"]
        members = await Stub(channel, service).GetClusterMetadata(cluster_pb2.MetadataRequest())

    [address] = [member.address for member in members.nodes]
    assert address == expected or (not advertise and not address.startswith("0.0.0.0"))


async def test_one_of_many_swaps_wins(kv: Any) -> None:
    values = [b"%d" % i for i in range(200)]

    answers = await asyncio.gather(
        *(kv.HandleClientWrite(swap(b"k", None, value)) for value in values)
    )

    won = [v for v, a in zip(values, answers, strict=True) if a.write_result.succeeded]
    [found] = (await kv.HandleClientRead(pb.ClientReadRequest(keys=[b"k"]))).read_data.results
    assert won == [found.value]


async def test_refusals_have_a_status_and_a_reason(node: Node, kv: Any, own: Any) -> None:
    async def refused(call: Any) -> tuple[grpc.StatusCode, str]:
        return await call.code(), await call.details()

    too_long = await refused(kv.HandleClientWrite(insert(b"k" * 65537, b"v")))
    nothing = await refused(kv.HandleClientWrite(pb.ClientWriteRequest()))
    unreadable = await refused(kv.HandleClientWrite(insert(b"k", bytes(4 << 20))))
    last_applied = node.status().last_applied
    await node.stop()
    stopped = await refused(kv.HandleClientWrite(insert(b"k", b"v")))

    invalid = grpc.StatusCode.INVALID_ARGUMENT
    assert too_long == (invalid, "rejected: the key or the value is too long for this state")
    assert nothing[0] is invalid
    assert (unreadable[0], "d-engine's clients could not read it" in unreadable[1]) == (
        invalid,
        True,
    )
    assert last_applied.index == 1
    assert stopped == (
        grpc.StatusCode.FAILED_PRECONDITION,
        "node 'node-1' is not running; nothing changed",
    )
    assert not (await own.Status(node_pb2.StatusRequest())).running


async def test_calls_are_counted_by_the_names_that_etcd_has(server: NodeServer, kv: Any) -> None:
    with pytest.raises(grpc.aio.AioRpcError):
        await kv.HandleClientWrite(pb.ClientWriteRequest())
    page = await asyncio.to_thread(urlopen, f"http://{server.address}/metrics")
    counted = set(page.read().decode().splitlines())

    call = 'grpc_method="HandleClientWrite",grpc_service="d_engine.client.RaftClientService"'
    watch = 'grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"'
    assert {
        f'grpc_server_handled_total{{grpc_code="InvalidArgument",{call},grpc_type="unary"}} 1.0',
        f'grpc_server_handled_total{{grpc_code="OK",{watch}}} 0.0',
        f"grpc_server_started_total{{{watch}}} 0.0",
    } <= counted


async def test_messages_are_limited_in_both_directions(kv: Any, own: Any) -> None:
    for key in (b"a", b"b", b"c"):
        await kv.HandleClientWrite(insert(key, bytes(2_000_000)))

    too_large = kv.HandleClientWrite(insert(b"d", bytes(MAX_BYTES)))
    refused = [
        kv.HandleClientRead(pb.ClientReadRequest(keys=[b"a", b"b", b"c"])),
        kv.HandleClientScan(pb.ScanRequest()),
    ]
    page = await own.Scan(node_pb2.ScanRequest())
    rest = await own.Scan(node_pb2.ScanRequest(start_after=b"b", limit=2**64 - 1))

    assert await too_large.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    # The status whose text d-engine's client shows.
    assert {await call.code() for call in refused} == {grpc.StatusCode.INVALID_ARGUMENT}
    assert ([entry.key for entry in page.entries], page.truncated) == ([b"a"], True)
    assert ([entry.key for entry in rest.entries], rest.truncated) == ([b"c"], False)


async def test_one_request_gets_a_limited_number_of_long_answers(node: Node, own: Any) -> None:
    await node.propose(encode_command(Put(b"long", bytes(10_000))))
    command = encode_command(Transaction((), (Put(b"count", b""), Range(b"long"))))

    with pytest.raises(
        grpc.aio.AioRpcError, match="the first 1024 are; the answers have"
    ) as caught:
        await own.ApplyCommands(node_pb2.ApplyCommandsRequest(commands=[command] * 2000))

    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
    assert (await node.range(Range(b"count"))).entries[0].version == 1024


async def test_a_client_that_announces_much_leaves_room_for_others(
    server: NodeServer, kv: Any
) -> None:
    fields = {
        b":method": b"POST", b":scheme": b"http", b":path": f"{SERVICE}HandleClientWrite".encode(),
        b"content-type": b"application/grpc",
    }  # fmt: skip
    headers = _frames.header_block(fields.items())
    reader, writer = await asyncio.open_connection(*server.address.split(":"))
    writer.write(_frames.PREFACE + _frames.settings({}))
    for number in range(1, 1200, 2):
        announced = _frames.frame(_frames.DATA, 0, number, PREFIX.pack(False, 65_000))
        writer.write(_frames.header_frames(number, headers, 0) + announced)
    await reader.readuntil(b"too many bytes wait")

    assert (await kv.HandleClientWrite(insert(b"k", bytes(60_000)))).write_result.succeeded
    writer.close()


async def test_malformed_requests_write_nothing_to_the_log_output(
    server: NodeServer, channel: grpc.aio.Channel, kv: Any, caplog: Any, capfd: Any
) -> None:
    methods = [SERVICE + "HandleClientWrite", "/dengine_sm.v1.NodeService/Scan", "/no/method"]
    for method in methods:
        calls = [channel.unary_unary(method)(b"\xff" + os.urandom(50)) for _ in range(100)]
        await asyncio.gather(*(call.code() for call in calls))
    for garbage in (bytes(4096), b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\xff" * 4096):
        reader, writer = await asyncio.open_connection(*server.address.split(":"))
        writer.write(garbage)
        with contextlib.suppress(ConnectionError):
            await reader.read()
        writer.close()
        with contextlib.suppress(ConnectionError):
            await writer.wait_closed()

    assert (await kv.HandleClientWrite(insert(b"k", b"v"))).write_result.succeeded
    assert (caplog.text, capfd.readouterr()) == ("", ("", ""))


@pytest.mark.slow
async def test_health_follows_the_node(channel: grpc.aio.Channel, node: Node) -> None:
    stub: Any = health_pb2_grpc.HealthStub(channel)

    response, request = health_pb2.HealthCheckResponse, health_pb2.HealthCheckRequest()
    watched = stub.Watch(request)

    assert (await watched.read()).status == response.SERVING
    assert (await stub.Check(request)).status == response.SERVING
    await node.stop()
    assert (await watched.read()).status == response.NOT_SERVING
    assert (await stub.Check(request)).status == response.NOT_SERVING
    unknown = stub.Check(health_pb2.HealthCheckRequest(service="other"))
    assert await unknown.code() is grpc.StatusCode.NOT_FOUND
    watched.cancel()


@pytest.mark.parametrize("version", ["v1", "v1alpha"])
async def test_reflection_describes_the_services(channel: grpc.aio.Channel, version: str) -> None:
    request = reflection_pb2.ServerReflectionRequest
    call: Any = channel.stream_stream(
        f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo",
        request_serializer=request.SerializeToString,
        response_deserializer=reflection_pb2.ServerReflectionResponse.FromString,
    )
    requests = [
        request(list_services=""),
        request(file_containing_symbol="d_engine.client.RaftClientService.HandleClientRead"),
        request(file_by_filename="reflection.proto"),
    ]

    services, file, unknown = [one async for one in call(iter(requests))]

    names = {service.name for service in services.list_services_response.service}
    assert {"d_engine.client.RaftClientService", "dengine_sm.v1.NodeService"} <= names
    pool = DescriptorPool()
    for data in reversed(file.file_descriptor_response.file_descriptor_proto):
        pool.AddSerializedFile(data)
    assert pool.FindServiceByName("d_engine.client.RaftClientService").methods
    assert unknown.error_response.error_code == grpc.StatusCode.NOT_FOUND.value[0]


@pytest.mark.parametrize("listen", ["", "256.1.1.1:0", "127.0.0.1:x", None])
async def test_refuses_an_address_it_cannot_have(
    node: Node, server: NodeServer, listen: str | None
) -> None:
    address = server.address if listen is None else listen
    access = Access(ServerSection(allow_insecure=True), node)

    with pytest.raises(ServerError, match="cannot listen on") as refusal:
        await NodeServer(node, listen=address, access=access).start()

    assert refusal.value.address == address


async def test_a_write_that_was_answered_while_the_server_stops_is_there(node: Node) -> None:
    server = NodeServer(node)
    await server.start()
    answered = []

    async def write(kv: Any, number: int) -> None:
        for step in range(1000):
            key = b"%d/%d" % (number, step)
            try:
                response = await kv.HandleClientWrite(insert(key, b"v"))
            except grpc.aio.AioRpcError:
                return
            assert response.write_result.succeeded
            answered.append(key)

    async with grpc.aio.insecure_channel(server.address) as channel:
        kv = Stub(channel, pb.DESCRIPTOR.services_by_name["RaftClientService"])
        writers = [asyncio.create_task(write(kv, number)) for number in range(20)]
        await until_async(lambda: len(answered) >= 100)
        await server.stop()
        await asyncio.gather(*writers)

    assert len(answered) >= 100
    assert None not in await node.read_many(answered)
