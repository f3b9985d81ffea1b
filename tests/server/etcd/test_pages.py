"""A list in pages reads each row at most twice: once for the first count, and once to return it."""

from __future__ import annotations

import asyncio
import json
import threading
from collections import Counter
from urllib.request import urlopen

import pytest
from google.protobuf.json_format import MessageToDict, ParseDict
from server.etcd.calls import EVERYTHING, METHODS, Client, fill
from support.nodes import node_on

from dengine_sm._rpc import Channel, RpcError
from dengine_sm._rpc.etcd import pb
from dengine_sm.kv._state import USER
from dengine_sm.server import NodeServer
from dengine_sm.server._etcd import _services
from dengine_sm.storage._memory import MemoryView

KEYS = 600
PAGE_KEYS = 40
VALUE_BYTES = 200
MOST_ROWS = 2.3 * KEYS
"""Each page also looks at the next row, and the last ones may count what little is left."""


@pytest.fixture
def rows_read(monkeypatch) -> Counter[bytes]:
    """Count how often scans have passed each user's key."""
    counts: Counter[bytes] = Counter()
    scan = MemoryView.scan

    def counting_scan(view, start, stop):
        for key, row in scan(view, start, stop):
            counts[key] += key >= USER
            yield key, row

    monkeypatch.setattr(MemoryView, "scan", counting_scan)
    return counts


@pytest.fixture
async def node(tmp_path):
    async with node_on(tmp_path, "memory") as node:
        await fill(node, KEYS, VALUE_BYTES)
        yield node


@pytest.fixture
async def client(node):
    async with NodeServer(node) as server, Channel(server.address) as channel:
        yield Client(channel)


async def by_range(client, request):
    return await client("Range", request)


async def by_json(client, request):
    def post() -> bytes:
        body = json.dumps(MessageToDict(request)).encode()
        with urlopen(f"http://{client.channel.address}/v3/kv/range", body) as answer:
            return answer.read()

    return ParseDict(json.loads(await asyncio.to_thread(post)), pb.RangeResponse())


async def by_transaction(client, request):
    answer = await client("Txn", pb.TxnRequest(success=[{"request_range": request}]))
    return answer.responses[0].response_range


async def by_stream(client, request):
    answer = pb.RangeStreamResponse()
    async with client.channel.stream(METHODS["RangeStream"][0], timeout=30) as call:
        await call.send(request.SerializeToString())
        async for chunk in call:
            answer.MergeFromString(chunk)
    return answer.range_response


@pytest.mark.parametrize("is_pinned", [True, False], ids=["pinned", "newest"])
@pytest.mark.parametrize("read", [by_range, by_json, by_transaction, by_stream])
async def test_a_list_between_writes(client, rows_read, monkeypatch, read, is_pinned):
    monkeypatch.setattr(_services, "_CHUNK_BYTES", 5000)
    await client("LeaseGrant", pb.LeaseGrantRequest(TTL=1000))
    request = pb.RangeRequest(**EVERYTHING, limit=PAGE_KEYS)
    left = KEYS
    while True:
        page = await read(client, request)
        assert page.count == left
        if not page.more:
            break

        await client.put(b"new/" + page.kvs[-1].key)
        left -= PAGE_KEYS if is_pinned else PAGE_KEYS - 1
        request.key = page.kvs[-1].key + b"\0"
        if is_pinned:
            request.revision = request.revision or page.header.revision

    assert KEYS < rows_read.total() < MOST_ROWS


@pytest.mark.parametrize(
    ("options", "suffix"),
    [
        pytest.param({"keys_only": True}, b"\0", id="keys only"),
        pytest.param({"serializable": True}, b"\0", id="serializable"),
        pytest.param({"sort_order": "ASCEND"}, b"\0", id="ascending"),
        pytest.param({"min_mod_revision": 1}, b"\0", id="filtered"),
        pytest.param({"limit": 10}, b"\0", id="short pages"),
        pytest.param({}, b"", id="from the last key"),
        pytest.param({}, b"\xff", id="from a later absent key"),
    ],
)
async def test_the_ways_to_ask_for_a_page(client, rows_read, monkeypatch, options, suffix):
    monkeypatch.setattr(_services, "_SHORT_RANGE_BYTES", 5000)  # a long page is read only once
    request = pb.RangeRequest(**EVERYTHING, **{"limit": PAGE_KEYS, **options})
    while (page := await client("Range", request)).more:
        assert page.count == KEYS - int(page.kvs[0].key)
        request.key = page.kvs[-1].key + suffix

    assert KEYS < rows_read.total() < MOST_ROWS


async def test_a_short_page_does_not_wait_for_a_long_answer(client, monkeypatch):
    has_begun = threading.Event()
    may_end = threading.Event()
    encode = _services.encode_range

    def encode_slowly(*arguments):
        has_begun.set()
        assert may_end.wait(30)
        return encode(*arguments)

    monkeypatch.setattr(_services, "encode_range", encode_slowly)
    everything = asyncio.create_task(client("Range", pb.RangeRequest(**EVERYTHING)))
    assert await asyncio.to_thread(has_begun.wait, 30)

    page = await client("Range", pb.RangeRequest(**EVERYTHING, limit=PAGE_KEYS))
    may_end.set()

    assert len(page.kvs) == PAGE_KEYS
    assert len((await everything).kvs) == KEYS


async def test_a_page_has_the_limits_of_any_range(node):
    limits = {"max_answer_bytes": 1024, "max_range_bytes": 100_000}
    async with NodeServer(node, **limits) as server, Channel(server.address) as channel:
        client = Client(channel)
        for limit in (PAGE_KEYS, 400):
            page = await client("Range", pb.RangeRequest(**EVERYTHING, limit=limit))
            assert (len(page.kvs), page.count) == (limit, KEYS)

        with pytest.raises(RpcError, match="more than 100000 bytes: lower the limit"):
            await client("Range", pb.RangeRequest(**EVERYTHING, limit=500))
