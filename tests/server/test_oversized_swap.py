"""A swap above a size limit is an error on every way to a node, and never a failed comparison."""

import asyncio
import json
from base64 import b64encode
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest
from support.cli import cli_async

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm._rpc.api import client_pb2 as pb
from dengine_sm.client import BlockingClient, Client
from dengine_sm.config import NodeSection, StateMachineSection
from dengine_sm.errors import ClientError
from dengine_sm.kv import CompareAndSwap, Put, encode_command
from dengine_sm.server import NodeServer

LIMIT = 100
FITS, LONG = b"x" * LIMIT, b"x" * (LIMIT + 1)
SWAPS = [
    CompareAndSwap(b"key", b"old", LONG),
    CompareAndSwap(b"key", b"other", LONG),
    CompareAndSwap(LONG, None, b"new"),
]


@pytest.fixture
async def node(tmp_path):
    limits = StateMachineSection(options={"max_key_bytes": LIMIT, "max_value_bytes": LIMIT})
    config = NodeConfig(node=NodeSection(data_dir=tmp_path), state_machine=limits)
    async with NodeBuilder(config).build() as node:
        await node.propose(encode_command(Put(b"key", b"old")))
        yield node


@pytest.fixture
async def address(node):
    async with NodeServer(node) as server:
        yield server.address


async def test_d_engines_service_refuses_it_like_a_put(address):
    grpc = pytest.importorskip("grpc")
    from support.stubs import Stub

    def send(key, expected, new):
        swap = {"key": key, "expected_value": expected, "new_value": new}
        return service.HandleClientWrite(pb.ClientWriteRequest(command={"compare_and_swap": swap}))

    async with grpc.aio.insecure_channel(address) as channel:
        service = Stub(channel, pb.DESCRIPTOR.services_by_name["RaftClientService"])
        for swap in SWAPS:
            call = send(swap.key, swap.expected, swap.new)

            assert await call.code() is grpc.StatusCode.INVALID_ARGUMENT
            assert "the key or the value is too long" in await call.details()

        assert not (await send(b"key", b"other", FITS)).write_result.succeeded
        assert (await send(b"key", b"old", FITS)).write_result.succeeded


@pytest.mark.parametrize("swap", [*SWAPS, CompareAndSwap(LONG, None, None)], ids=range(4))
async def test_both_clients_raise(address, swap):
    def swap_blocking():
        with BlockingClient(address) as client:
            client.compare_and_swap(swap.key, swap.expected, swap.new)

    sizes = f"a key of {len(swap.key)} bytes with a value of {len(swap.new or b'')} bytes"
    async with Client(address) as client:
        with pytest.raises(ClientError, match=f"{sizes} was rejected: too large") as raised:
            await client.compare_and_swap(swap.key, swap.expected, swap.new)
    with pytest.raises(ClientError, match="too large"):
        await asyncio.to_thread(swap_blocking)

    assert (raised.value.code, raised.value.outcome_known) == ("INVALID_REQUEST", True)


async def test_the_command_line_exits_as_for_a_refused_request(address):
    words = "cas", "key", "--expected", "old", "--new", LONG.decode(), "--json"

    done = await cli_async(*words, "--target", address, code=5)

    assert "too large" in done.stderr
    assert "swapped" not in done.stdout


async def test_a_transaction_over_http_is_refused(address):
    key, old, new = (b64encode(one).decode() for one in (b"key", b"old", LONG))
    compare = {"key": key, "target": "VALUE", "value": old}
    body = {"compare": [compare], "success": [{"request_put": {"key": key, "value": new}}]}

    with pytest.raises(HTTPError) as raised:
        await asyncio.to_thread(urlopen, f"http://{address}/v3/kv/txn", json.dumps(body).encode())

    with raised.value as response:
        assert (response.code, b"too large" in response.read()) == (400, True)


async def test_the_result_of_a_proposal_has_the_reason(node, address):
    lost = CompareAndSwap(b"key", b"other", b"new")
    async with Client(address) as client:
        sessions = await node.open_session(), await client.open_session()
        for swap, reason in [*((swap, b"too large") for swap in SWAPS), (lost, None)]:
            results = [await session.propose(swap) for session in sessions]
            results.append(await node.propose(encode_command(swap)))

            assert {(one.succeeded, one.value) for one in results} == {(False, reason)}
