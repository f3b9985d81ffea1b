"""What a server does with requests, answers and results past their limits."""

import asyncio
import json
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from urllib.error import HTTPError
from urllib.request import Request, urlopen
from uuid import UUID, uuid4

import pydantic
import pytest
from support.lines import node_of

from dengine_sm import (
    BatchError,
    ClientError,
    Machine,
    NodeBuilder,
    NodeConfig,
    Rejected,
    ResultLostError,
    SimpleStateMachine,
    command,
    connect,
    query,
)
from dengine_sm._base import codec
from dengine_sm._base.limits import MOST_COMMANDS, MOST_KEYS
from dengine_sm._rpc import Channel, RpcError
from dengine_sm._rpc.api import field_head
from dengine_sm._rpc.etcd import pb
from dengine_sm.application import result_of
from dengine_sm.application._model import result_size
from dengine_sm.client import Client
from dengine_sm.config import NodeSection, ServerSection
from dengine_sm.kv import InSession, Put, Transaction, _commands, encode_command
from dengine_sm.kv._users import User, change_users, hash_token
from dengine_sm.node._commands import result_limit
from dengine_sm.server import NodeServer, _calls
from dengine_sm.server._application import arguments
from dengine_sm.server._etcd import _kv, _watch

ROOT_TOKEN = "of the settings, and long enough"
RESULT_BYTES = 2 << 20
"""A smaller limit of results, which is still above what a session keeps."""


@pytest.fixture(autouse=True)
def small_results(monkeypatch):
    for module in result_size, result_limit, _calls:
        monkeypatch.setattr(module, "MOST_RESULT_BYTES", RESULT_BYTES)


@asynccontextmanager
async def serving(directory, machine=None, **limits):
    config = NodeConfig(node=NodeSection(data_dir=directory))
    async with (
        node_of(machine, directory) if machine else NodeBuilder(config).build() as node,
        NodeServer(node, **limits) as server,
        Client(server.address) as client,
    ):
        yield node, client


async def post(client, path, body, content_type="application/json"):
    def send():
        url = f"http://{client.servers.targets[0]}{path}"
        try:
            response = urlopen(Request(url, body, {"content-type": content_type}))
        except HTTPError as error:
            response = error
        with response:
            return response.status, response.read().decode()

    return await asyncio.to_thread(send)


# References

SHARED_VALUE = b"\x82\xd8\x1c\x80\xd8\x1d\x00"
SHARED_STRING = b"\xd9\x01\x00\x82\x63abc\xd8\x19\x00"
FRACTION = b"\xd8\x1e\x82\x01\x02"


@pytest.mark.parametrize("data", [SHARED_VALUE, SHARED_STRING, FRACTION])
@pytest.mark.parametrize(
    "name",
    [
        "decode",
        "decode_any",
        "decode_foreign",
        "decode_pair",
        "decode_prefix",
        "split_first",
        "split_foreign",
    ],
)
def test_no_decoder_follows_references(name, data):
    assert codec.decode_logged_call(data)
    with pytest.raises((ValueError, codec.cbor2.CBORDecodeError)):
        getattr(codec, name)(data)


# Keys whose hashes can collide


@pytest.mark.parametrize("value", [{2**70: 0}, {(1, 2): 0}, {2**70}])
def test_only_stored_bytes_may_have_keys_that_are_not_strings(value):
    data = codec.encode(value)
    assert codec.decode(data) == codec.decode_any(data) == codec.split_first(data)[0] == value

    for decode in codec.decode_foreign, codec.split_foreign, _commands.decode_command:
        with pytest.raises(ValueError, match="not CBOR"):
            decode(data)


class Counter(Machine):
    @command
    def count(self, plain: list[int], keys: dict[int, UUID], items: set[UUID]) -> int:
        return len(plain) + len(keys) + len(items)

    @query
    def first(self, plain: list[int]) -> int:
        return plain[0]


async def test_a_call_may_have_any_dict_and_set(tmp_path):
    keys = {2**70 + number: uuid4() for number in range(1000)}
    async with serving(tmp_path, Counter) as (_, client):
        assert await client.execute(Counter.count, [*keys], keys, {*keys.values()}) == 3000


@pytest.mark.parametrize("argument", [SHARED_VALUE, SHARED_STRING, codec.encode({2**70: 0})])
async def test_the_refusal_of_an_undecodable_call_has_the_reason(tmp_path, argument):
    reason = "without references, and with only strings as map keys"
    async with serving(tmp_path, Counter) as (_, client):
        [result] = await client.apply([b"\x83\x01\x65count\x81" + argument])
        with pytest.raises(Rejected, match=reason):
            result_of(Counter.count, result)

        with pytest.raises(TypeError, match=reason):
            await client._query(b"\x83\x01\x65first\x81" + argument)


# Reads of many keys


class Blobs(SimpleStateMachine):
    """Has 1,000 bytes under each key, and answers a command with as many bytes as it says."""

    snapshot_format = "blobs/1"
    keys_read = 0

    def __init__(self):
        self.commands = 0

    def apply(self, command):
        self.commands += 1
        return bytes(int(command)) if command.isdigit() else None

    def query(self, query):
        return b"%d" % self.commands

    def get(self, key):
        Blobs.keys_read += 1
        return key.ljust(1000)

    def save(self, path):
        path.write_text(str(self.commands))

    def load(self, path):
        self.commands = int(path.read_text())


class ManyBlobs(Blobs):
    def get_many(self, keys):
        return [*map(self.get, keys)]


KEYS = [b"%d" % number for number in range(200)]
VALUES = [key.ljust(1000) for key in KEYS]


@pytest.mark.parametrize("machine", [Blobs, ManyBlobs])
async def test_a_read_stops_at_the_limit_of_an_answer(tmp_path, machine):
    async with serving(tmp_path, machine, max_answer_bytes=50_000) as (_, client):
        assert await client.get_many(KEYS[:45]) == VALUES[:45]

        Blobs.keys_read = 0
        with pytest.raises(ClientError, match="at most 50000: ask for less"):
            await client.get_many(KEYS)
        assert Blobs.keys_read < 100

        Blobs.keys_read = 0
        assert await asyncio.gather(*map(client.get, KEYS)) == VALUES
        assert Blobs.keys_read < 100 + len(KEYS)


async def test_the_store_stops_reading_at_the_limit(tmp_path, monkeypatch):
    async with serving(tmp_path, max_answer_bytes=50_000) as (_, client):
        await asyncio.gather(*map(client.put, KEYS, VALUES))
        assert await asyncio.gather(*map(client.get, KEYS)) == VALUES

        read = []
        monkeypatch.setattr(
            "dengine_sm.kv._machine.stored_key", lambda key: read.append(key) or key
        )
        with pytest.raises(ClientError, match="at most 50000: ask for less"):
            await client.get_many(KEYS)
        assert len(read) == 51


@pytest.mark.slow
async def test_keys_and_commands_are_counted(tmp_path):
    async with serving(tmp_path) as (node, client):
        before = node.last_applied
        with pytest.raises(ClientError, match=f"keys, expected at most {MOST_KEYS}"):
            await client.get_many([b""] * (MOST_KEYS + 1))
        with pytest.raises(ClientError, match=f"commands, expected at most {MOST_COMMANDS}"):
            await client.apply([b""] * (MOST_COMMANDS + 1))
        assert node.last_applied == before


# Transactions and watches


def nested(levels):
    operation = Put(b"key", b"value")
    for _ in range(levels):
        operation = Transaction((), (operation,))
    return operation


def nested_for_etcd(levels):
    operation = pb.RequestOp(request_put={"key": b"key"}).SerializeToString()
    for _ in range(levels):
        transaction = field_head(2, len(operation)) + operation
        operation = field_head(4, len(transaction)) + transaction
    return transaction


def nested_json(levels):
    put = b'{"success": [{"request_put": {"key": "YQ=="}}]}'
    return b'{"success": [{"request_txn": ' * (levels - 1) + put + b"}]}" * (levels - 1)


async def test_the_error_names_the_limit_of_nesting(tmp_path):
    async with serving(tmp_path) as (_, client), Channel(client.servers.targets[0]) as channel:
        assert (await client.transaction(success=[nested(15)])).succeeded
        await channel.call("/etcdserverpb.KV/Txn", nested_for_etcd(16))
        assert (await post(client, "/v3/kv/txn", nested_json(16)))[0] == 200

        for levels in 17, 160, 2000:
            with pytest.raises(ValueError, match="at most 16 levels"):
                await client.transaction(success=[nested(levels - 1)])
            with pytest.raises(RpcError, match="at most 16 levels"):
                await channel.call("/etcdserverpb.KV/Txn", nested_for_etcd(levels))
            status, text = await post(client, "/v3/kv/txn", nested_json(levels))
            assert (status, "at most 16 levels" in text) == (400, True)


async def test_operations_are_counted_on_arrival_and_not_in_the_log(tmp_path, monkeypatch):
    puts = tuple(Put(key, b"") for key in KEYS[:10])
    large = encode_command(Transaction((), (Transaction((), puts),)))
    for module in _commands, _kv:
        monkeypatch.setattr(module, "MOST_OPERATIONS", 10)

    async with serving(tmp_path) as (node, client):
        assert (await client.transaction(success=puts)).succeeded
        with pytest.raises(ValueError, match="too many operations"):
            await client.transaction(success=[Transaction((), puts)])
        with pytest.raises(ClientError, match="too many operations"):
            await client.apply([large])

        inner = {"success": [{"request_range": {"key": "YQ=="}}] * 5}
        body = json.dumps({"success": [{"request_txn": inner}] * 2}).encode()
        assert "too many operations" in (await post(client, "/v3/kv/txn", body))[1]

        assert (await node.propose(large)).succeeded


@pytest.mark.parametrize("token", [ROOT_TOKEN, "shop"])
async def test_a_login_does_not_change_how_operations_are_refused(tmp_path, token, monkeypatch):
    puts = tuple(Put(key, b"") for key in KEYS[:11])
    large = encode_command(InSession(1, 1, Transaction((), puts)))
    monkeypatch.setattr(_commands, "MOST_OPERATIONS", 10)

    # The user lacks the rights too, but finding that out would mean decoding all operations.
    shop = User("shop", tokens=(hash_token("shop"),))
    config = NodeConfig(NodeSection(data_dir=tmp_path), server=ServerSection(root_token=ROOT_TOKEN))
    async with (
        NodeBuilder(config).build() as node,
        NodeServer(node) as server,
        Client(server.address, token=token) as client,
    ):
        await change_users(node.propose, lambda users: users.with_user(shop))
        with pytest.raises(ClientError, match="INVALID_ARGUMENT: too many operations") as refusal:
            await client.apply([large])
        assert refusal.value.outcome_known


async def test_a_watch_past_the_limit_is_refused_alone(tmp_path, monkeypatch):
    monkeypatch.setattr(_watch, "MOST_WATCHES", 2)
    async with serving(tmp_path) as (_, client), AsyncExitStack() as stack:
        call = await client.servers.stream("/etcdserverpb.Watch/Watch", stack)

        async def ask(**request):
            await call.send(pb.WatchRequest(**request).SerializeToString())
            return pb.WatchResponse.FromString(await anext(aiter(call)))

        for key in b"a", b"b":
            assert not (await ask(create_request={"key": key})).canceled
        assert "may have 2" in (await ask(create_request={"key": b"c"})).cancel_reason

        await ask(cancel_request={"watch_id": 1})
        assert not (await ask(create_request={"key": b"c"})).canceled
        await client.put(b"a", b"1")
        assert pb.WatchResponse.FromString(await anext(aiter(call))).events[0].kv.key == b"a"


# Results


@dataclass
class Page:
    text: str


class Report(pydantic.BaseModel):
    pages: dict[int, list[Page]]


class Printer(Machine):
    jobs: int = 0

    @command
    def print(self, size: int) -> bytes:
        self.jobs += 1
        return bytes(size)

    @command
    def report(self, size: int) -> Report:
        self.jobs += 1
        return Report(pages={1: [Page("x" * (size // 4))] * 4})

    @command
    def draw(self, size: int) -> str:
        self.jobs += 1
        return "\N{PRINTER}" * (size // 4) + "x" * (size % 4)

    @command
    def jam(self, size: int) -> bool:
        self.jobs += 1
        if size > RESULT_BYTES:
            raise Rejected("x" * size)
        return True

    @command
    def add(self, pages: list[list[str]]) -> None:
        self.jobs += len(pages)

    @query
    def count(self) -> int:
        return self.jobs


@pytest.mark.parametrize("method", [Printer.print, Printer.report, Printer.draw, Printer.jam])
async def test_an_oversized_result_rolls_a_command_back(tmp_path, method, caplog):
    async with serving(tmp_path, Printer) as (node, client):
        for caller in node, client, node.once("a"), client.once("a"):
            with pytest.raises(Rejected, match="limit of 2 MiB, so the command was rolled back"):
                await caller.execute(method, RESULT_BYTES + 1)
        assert await node.query(Printer.count) == 0

        assert await client.once("a").execute(method, RESULT_BYTES - 100)
        assert await node.query(Printer.count) == 1
    assert "Traceback" not in caplog.text


async def test_a_custom_command_with_an_oversized_result_has_run(tmp_path):
    large = b"%d" % (RESULT_BYTES + 1)
    async with serving(tmp_path, Blobs) as (_, client):
        [result] = await client.apply([b"%d" % RESULT_BYTES])
        assert len(result.value) == RESULT_BYTES

        with pytest.raises(ResultLostError, match="command 2 of 2 in the request has run"):
            await client.apply([b"1", large])
        with pytest.raises(ResultLostError, match="applied once"):
            await (await client.open_session()).propose(large)

        octets = "application/octet-stream"
        _, session = await post(client, "/session", b"", octets)
        retried = f"/command?session={session}&sequence=1"
        for path in "/command", retried, retried:
            status, text = await post(client, path, large, octets)
            assert (status, "applied once" in text) == (410, True)

        assert await client.query_bytes(b"") == b"6"


def test_connect_says_that_a_custom_command_has_run(tmp_path):
    large = b"%d" % (RESULT_BYTES + 1)
    with connect(Blobs, tmp_path) as blobs, blobs.serve():
        with pytest.raises(ResultLostError, match="applied once"):
            blobs.execute(large)
        with pytest.raises(BatchError) as raised:
            blobs.execute_many([large, b"1"])

        assert [*map(type, raised.value.outcomes)] == [ResultLostError, bytes]
        assert blobs.query(b"") == b"3"


async def test_the_values_of_a_body_are_counted(tmp_path, monkeypatch):
    monkeypatch.setattr(arguments, "MOST_VALUES", 5)
    async with serving(tmp_path, Printer) as (_, client):
        path = "/machine/commands/add"
        assert (await post(client, path, b'{"pages": [[ ], [",,[{", ""]]}'))[0] == 200

        status, text = await post(client, path, b'{"pages": [[""], ["", ""]]}')
        assert (status, "more than 5 values" in text) == (400, True)
