"""A refusal that a retry cannot overcome has a final status, in each of a server's protocols."""

import asyncio
import json
import shutil
import subprocess
from contextlib import asynccontextmanager, closing
from http.client import HTTPConnection

import pytest
from support.cli import cli_async
from support.sums import Hundreds, Sum

from dengine_sm import ClientError, CommitLogError, Machine, NodeBuilder, NodeConfig, command
from dengine_sm._rpc import Channel, RpcError, Status
from dengine_sm._rpc.etcd import pb
from dengine_sm._tools.temporary_node import temporary_node_in_place
from dengine_sm.client import Client
from dengine_sm.config import NodeSection
from dengine_sm.log._appender import outcome_of
from dengine_sm.log._embedded.writer import FileLog
from dengine_sm.log.store import RecordTooLargeError, StoreFullError
from dengine_sm.node._internal import core_of
from dengine_sm.node._replaced import ReplacedError
from dengine_sm.server import NodeServer

LIMIT = 32 << 10
LARGE = b"x" * (2 * LIMIT)


@pytest.fixture
def serve(tmp_path, monkeypatch):
    monkeypatch.setattr(FileLog, "max_append_bytes", LIMIT)

    @asynccontextmanager
    async def serve(machine=None, **options):
        builder = NodeBuilder(NodeConfig(NodeSection(data_dir=tmp_path / str(machine is None))))
        if machine is not None:
            builder = builder.state_machine(machine)
        async with builder.build() as node, NodeServer(node, **options) as server:
            yield node, server.address

    return serve


async def post(address, path, body=b""):
    def ask():
        with closing(HTTPConnection(address)) as http:
            http.request("POST", path, body, {"content-type": "application/json"})
            answer = http.getresponse()
            return answer.status, json.load(answer)

    return await asyncio.to_thread(ask)


async def refusal_of_put(address, value):
    channel = Channel(address)
    request = pb.PutRequest(key=b"key", value=value).SerializeToString()
    with pytest.raises(RpcError) as caught:
        await channel.call("/etcdserverpb.KV/Put", request, 30)
    await channel.close()
    return caught.value.status, caught.value.message


async def test_a_command_that_is_too_large_gets_413_and_leaves_its_session_usable(serve):
    async with serve(Sum) as (_, address):
        _, session = await post(address, "/session")
        in_session = f"/command?session={session}&sequence=1"

        for path in "/command", in_session:
            status, body = await post(address, path, LARGE)
            assert (status, body["error"]) == (413, "CommandTooLarge")

        assert await post(address, in_session, b"add 5") == (200, 5)


async def test_a_client_asks_no_other_server(serve):
    async with serve(Sum) as (node, address), Client(address, address) as client:
        with pytest.raises(ClientError) as caught:
            await client.apply([LARGE])

        error = caught.value
        assert (error.code, error.is_lasting, error.outcome_known) == ("INVALID_ARGUMENT", 1, 1)
        assert core_of(node).proposer.failed == 1


@pytest.mark.parametrize("earlier", [1, 2000])
async def test_a_request_with_such_a_command_commits_nothing(serve, earlier):
    async with serve(Sum) as (_, address), Client(address) as client:
        with pytest.raises(ClientError) as caught:
            await client.apply([b"add 1"] * earlier + [LARGE])

        assert (caught.value.code, caught.value.outcome_known) == ("INVALID_ARGUMENT", True)
        assert await client.query_bytes(b"total") == b"0"


async def test_a_call_that_shares_the_request_runs_once(serve):
    async with serve(Sum) as (_, address), Client(address) as client:
        [small], large = await asyncio.gather(
            client.apply([b"add 1"]), client.apply([LARGE]), return_exceptions=True
        )

        assert (small.value, large.code) == (b"1", "INVALID_ARGUMENT")


async def test_a_node_without_the_rules_of_the_log_refuses_commands_for_good(serve):
    async with serve(Sum) as (old, _):
        await old.propose(b"add 5")

    async with (
        temporary_node_in_place(old.config, Hundreds) as node,
        NodeServer(node) as server,
        Client(server.address) as client,
    ):
        with pytest.raises(ClientError, match="sum/1") as caught:
            await client.apply([b"add 1"])
        status, body = await post(server.address, "/command", b"add 1")

    assert (caught.value.is_lasting, caught.value.outcome_known) == (True, True)
    assert (status, body["error"]) == (500, "NotDeployed")


class Notes(Machine):
    text: str = ""

    @command
    def write(self, text: str) -> int:
        self.text = text
        return len(text)


async def test_the_effect_of_a_machine_may_exceed_the_limit(serve):
    body = json.dumps({"text": LARGE.decode()})

    async with serve(Notes) as (_, address):
        status, answer = await post(address, "/machine/commands/write", body)

    assert (status, answer) == (200, {"result": len(LARGE)})


async def test_load_leaves_out_only_the_line_that_is_too_large(serve, tmp_path):
    values = {"a": "1", "b": LARGE.decode(), "c": "3"}
    lines = [json.dumps({"op": "put", "key": key, "value": values[key]}) for key in values]
    file = tmp_path / "keys.ndjson"
    file.write_text("\n".join(lines))

    async with serve() as (node, address):
        result = await cli_async("load", str(file), "--target", address, code=1)

        assert "exceed the log's limit" in result.stderr
        assert await node.read_many([b"a", b"b", b"c"]) == [b"1", None, b"3"]


@pytest.mark.parametrize(
    ("error", "over_http", "as_etcd"),
    [
        (
            outcome_of(RecordTooLargeError("large")),
            (413, "CommandTooLarge"),
            (Status.INVALID_ARGUMENT, "etcdserver: request is too large"),
        ),
        (
            outcome_of(StoreFullError("full")),
            (507, "NoSpace"),
            (Status.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded"),
        ),
        (
            CommitLogError("denied", is_lasting=True),
            (500, "LogRefused"),
            (Status.FAILED_PRECONDITION, "denied"),
        ),
        (
            ReplacedError("another instance serves", is_lasting=True),
            (503, "Unavailable"),
            (Status.UNAVAILABLE, "etcdserver: no leader"),
        ),
        (
            CommitLogError("passing"),
            (503, "Unavailable"),
            (Status.UNAVAILABLE, "etcdserver: no leader"),
        ),
    ],
)
async def test_only_a_refusal_that_may_pass_asks_for_a_retry(
    serve, monkeypatch, error, over_http, as_etcd
):
    async def append(_, batch):
        batch.fail(error)

    async with serve(Sum) as (_, custom), serve() as (_, keys):
        with monkeypatch.context() as patch:
            patch.setattr(FileLog, "append", append)
            status, body = await post(custom, "/command", b"add 1")

            assert (status, body["error"]) == over_http
            assert await refusal_of_put(keys, b"1") == as_etcd


@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl, for HTTP/2")
async def test_a_body_above_the_limit_of_the_server_gets_413_over_http2(serve):
    async with serve(Sum, max_request_bytes=1000) as (_, address):
        words = ["curl", "--http2-prior-knowledge", "--noproxy", "*", "--include", "--data", "@-"]
        done = await asyncio.to_thread(
            subprocess.run,
            [*words, f"http://{address}/command"],
            input=b"x" * 2000,
            capture_output=True,
        )

    assert done.stdout.startswith(b"HTTP/2 413")
