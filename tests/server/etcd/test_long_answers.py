"""Answers above `max_answer_bytes`: as etcd's, and in bounded memory."""

from __future__ import annotations

import asyncio
import json
import random
import threading
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest
from google.protobuf.json_format import MessageToDict, ParseDict
from server.etcd.calls import EVERYTHING, METHODS, Client, fill
from support.nodes import node_on
from support.polling import until_async

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm._rpc import Channel, Limits, RpcError, Server
from dengine_sm._rpc.etcd import pb
from dengine_sm.config import NodeSection, ServerSection
from dengine_sm.kv import _execution
from dengine_sm.server import NodeServer
from dengine_sm.server._etcd import _gateway, _large_responses, _services
from dengine_sm.server._server import configured_server

READ = {"request_range": EVERYTHING}
PUT = {"request_put": {"key": b"new"}}
PATHS = {"Range": "range", "Txn": "txn", "DeleteRange": "deleterange"}


@asynccontextmanager
async def serving(directory, count, size, **limits):
    async with node_on(directory) as node:
        await fill(node, count, size)
        async with NodeServer(node, **limits) as server, Channel(server.address) as channel:
            yield Client(channel)


async def post(address, path, body=b""):
    reader, writer = await asyncio.open_connection(*address.split(":"))
    head = f"POST {path} HTTP/1.0\r\nhost: localhost\r\ncontent-length: {len(body)}\r\n\r\n"
    writer.write(head.encode() + body)
    return reader, writer


async def as_json(client, name, request):
    body = json.dumps(MessageToDict(request)).encode()
    reader, writer = await post(client.channel.address, f"/v3/kv/{PATHS[name]}", body)
    text = (await reader.read()).partition(b"\r\n\r\n")[2]
    writer.close()
    return ParseDict(json.loads(text), getattr(pb, METHODS[name][1])())


def random_request(chance):
    """Return a request that reads disjoint ranges, before or after its writes."""

    def keys(first):
        return {"key": b"%04d" % first, "range_end": b"%04d" % (first + 10)}

    def read(first):
        options = [{}, {"limit": 7}, {"sort_order": "DESCEND"}, {"revision": 25}]
        options += [{"keys_only": True}, {"count_only": True}, {"min_mod_revision": 15}]
        return keys(first) | chance.choice(options)

    def branch():
        puts = [
            {"request_put": {"key": b"%04d" % n, "value": chance.randbytes(300)}}
            for n in chance.sample(range(20), 6)
        ]
        delete = {"request_delete_range": keys(20) | {"prev_kv": True}}
        writes = chance.choice([[], puts, [delete, *puts]])
        nested = {"request_txn": {"success": [{"request_range": read(10)}]}}
        reads, cut = [{"request_range": read(0)}, nested], chance.randrange(3)
        return [*reads[:cut], *writes, *reads[cut:]]

    compare = {"key": b"0000", "result": chance.choice(["EQUAL", "GREATER"])}
    return chance.choice(
        [
            ("Range", pb.RangeRequest(**read(0))),
            ("DeleteRange", pb.DeleteRangeRequest(**keys(20), prev_kv=True)),
            *[("Txn", pb.TxnRequest(compare=[compare], success=branch(), failure=branch()))] * 4,
        ]
    )


@pytest.mark.slow
@pytest.mark.parametrize("call", [Client.__call__, as_json])
async def test_oversized_answers_equal_those_of_the_usual_size(tmp_path, monkeypatch, call):
    chance = random.Random(1)
    refill = [{"request_put": {"key": b"%04d" % n, "value": bytes(300)}} for n in range(20, 30)]
    async with (
        serving(tmp_path / "usual", 30, 300) as usual,
        serving(tmp_path / "strict", 30, 300, max_answer_bytes=1024) as strict,
    ):
        for _ in range(16):
            name, request = random_request(chance)
            expected = await usual(name, request)
            with monkeypatch.context() as patch:
                patch.setattr(_execution, "_ANSWER_BYTES", 1000)
                patch.setattr(_services, "_SHORT_RANGE_BYTES", 100)
                patch.setattr(_services, "_TRANSACTION_BYTES", 100)
                patch.setattr(_gateway, "_LONG_BYTES", chance.choice([0, 500]))
                observed = await call(strict, name, request)

            for answer in expected, observed:
                answer.header.member_id = answer.header.cluster_id = 0
            assert expected == observed, request
            for client in usual, strict:
                await client("Txn", pb.TxnRequest(success=refill))


@pytest.mark.parametrize(
    ("most", "operations"),
    [
        (2000, [READ]),
        (2000, [PUT, READ]),
        (2000, [{"request_delete_range": {**EVERYTHING, "prev_kv": True}}]),
        (1 << 20, [READ, {"request_txn": {"success": [READ]}}]),
        (1 << 20, [PUT, READ, READ]),
        (1 << 20, [PUT, READ, {"request_put": {"key": b"later"}}]),
    ],
)
async def test_a_transaction_that_returns_too_much_writes_nothing(
    tmp_path, monkeypatch, most, operations
):
    monkeypatch.setattr(_execution, "_ANSWER_BYTES", 1000)
    monkeypatch.setattr(_services, "_SHORT_RANGE_BYTES", 100)
    monkeypatch.setattr(_services, "_TRANSACTION_BYTES", 100)
    async with serving(tmp_path, 30, 300, max_answer_bytes=1024, max_range_bytes=most) as client:
        with pytest.raises(RpcError, match="too large"):
            await client("Txn", pb.TxnRequest(success=operations))

        assert (await client("Range", pb.RangeRequest(key=b"new"))).header.revision == 31


async def test_the_limit_of_ranges_is_a_setting(tmp_path):
    section = ServerSection(listen="127.0.0.1:0", max_answer_bytes=1024, max_range_bytes=70_000)
    config = NodeConfig(node=NodeSection(data_dir=tmp_path), server=section)
    async with NodeBuilder(config).build() as node, configured_server(node) as server:
        await fill(node, 8, 10_000)
        async with Channel(server.address) as channel:
            with pytest.raises(RpcError, match=r"more than 70000 bytes.*raise max_range_bytes"):
                await Client(channel)("Range", pb.RangeRequest(**EVERYTHING))


async def test_one_connection_gets_usual_answers_beside_oversized_ones(tmp_path):
    async with serving(tmp_path, 30, 100_000, max_answer_bytes=200_000) as client:
        lists = asyncio.gather(*(client("Range", pb.RangeRequest(**EVERYTHING)) for _ in range(3)))
        while not lists.done():
            await client("Range", pb.RangeRequest(key=b"0000", range_end=b"0001"))

        assert [len(one.kvs) for one in await lists] == [30] * 3


@pytest.mark.parametrize("call", [Client.__call__, as_json])
async def test_clients_that_give_up_do_not_multiply_the_work(tmp_path, monkeypatch, call):
    owner, name = (_gateway, "_json_parts") if call is as_json else (_services, "encode_range")
    encode, go_on, begun = getattr(owner, name), threading.Event(), []

    def slowly(*args):
        begun.append(args)
        go_on.wait(30)
        return encode(*args)

    queues, create = [], _large_responses.LongAnswers.__init__

    def note_queues(self, *args):
        create(self, *args)
        queues.extend([self._usual, self._oversized])

    monkeypatch.setattr(owner, name, slowly)
    monkeypatch.setattr(_large_responses.LongAnswers, "__init__", note_queues)
    request = pb.RangeRequest(**EVERYTHING)
    async with serving(tmp_path, 10, 10_000, max_answer_bytes=20_000) as client:
        first = asyncio.create_task(call(client, "Range", request))
        await until_async(lambda: begun)
        if call is not as_json:
            first.cancel()
        second = asyncio.create_task(call(client, "Range", request))
        await until_async(lambda: len(begun) > 1 or any(one._waiters for one in queues))
        at_once = len(begun)
        go_on.set()

        assert (at_once, len((await second).kvs)) == (1, 10)
        with suppress(asyncio.CancelledError):
            await first


@pytest.mark.slow
async def test_a_client_that_stops_reading_does_not_keep_the_next_answer_waiting():
    async def page(*_):
        return 200, {}, bytes(20 << 20)

    limits = Limits(output_bytes=76 << 20, unread_s=0)
    async with Server({}, web=page, limits=limits) as server, AsyncExitStack() as stack:
        reader, writer = await post(server.address, "/")
        stack.callback(writer.close)
        await reader.readexactly(2 << 20)

        await server.wait_for_room()

        assert not server.connections
