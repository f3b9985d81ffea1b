"""Queries and slow reads of a custom state machine, through every interface."""

import asyncio
import json
import threading
from contextlib import ExitStack
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
from support.cli import cli_async
from support.lines import Lines, node_of
from support.polling import until_async

from dengine_sm import (
    ClientError,
    CorruptionError,
    PluginError,
    QueryError,
    ReadConsistency,
    UnsupportedError,
)
from dengine_sm._base.codec import encode
from dengine_sm.client import BlockingClient, Client
from dengine_sm.client.watch import wait_for_other
from dengine_sm.config import ServerSection
from dengine_sm.contract import SupportsQueries
from dengine_sm.kv import KeyValueStateMachine, MemoryEngine
from dengine_sm.kv._users import User, Users, hash_token
from dengine_sm.server import Access, NodeServer


@pytest.fixture
async def node(tmp_path, monkeypatch):
    for name, value in {"release": threading.Event(), "waiting": [], "damages": []}.items():
        monkeypatch.setattr(Lines, name, value)
    async with node_of(Lines, tmp_path) as node:
        await node.propose_many([b"pay 100", b"pay \xff", b"refund"])
        yield node
        Lines.release.set()


@pytest.fixture
async def address(node):
    async with NodeServer(node, max_answer_bytes=1000) as server:
        yield server.address


async def http(address, path, body=None, **headers):
    def ask():
        with ExitStack() as stack:
            try:
                answer = urlopen(Request(f"http://{address}{path}", body, headers))
            except HTTPError as exc:
                answer = exc
            return stack.enter_context(answer).status, answer.read()

    return await asyncio.to_thread(ask)


async def shell(address, *words, input=None):
    return await cli_async("query", "--target", address, *words, input=input, code=None)


async def test_every_interface_gives_the_same_answer(node, address):
    def blocking():
        with BlockingClient(address) as client:
            return client.query_bytes(b"pay")

    async with Client(address) as client:
        observed = [
            await node.query_bytes(b"pay"),
            await node.query_bytes(b"pay", consistency=ReadConsistency.EVENTUAL),
            await client.query_bytes(b"pay"),
            await asyncio.to_thread(blocking),
            (await http(address, "/query?q=pay"))[1],
            (await http(address, "/query?consistency=eventual", b"pay"))[1],
            (await shell(address, "pay")).stdout_bytes,
            (await shell(address, "--eventual", "pay")).stdout_bytes,
            (await shell(address, "-", input=b"pay")).stdout_bytes,
        ]

    assert observed == [b"pay 100\npay \xff"] * 9


async def test_any_bytes_and_none_travel(address):
    async with Client(address) as client:
        assert await client.query_bytes(b"absent") == b""
    assert await http(address, "/query?q=%FF") == (200, b"pay \xff")
    assert (await http(address, "/query?q="))[1].endswith(b"refund")
    assert json.loads((await shell(address, "pay 1", "--json")).stdout) == {"answer": "pay 100"}


@pytest.mark.parametrize(
    ("query", "text"), [("bad", "expected a word"), ("bug", "KeyError"), ("exit", "SystemExit")]
)
async def test_a_bad_query_is_the_error_of_the_caller(node, address, caplog, query, text):
    async with Client(address) as client:
        for caller in (node, client):
            with pytest.raises(QueryError, match=text):
                await caller.query_bytes(query.encode())
    status, body = await http(address, f"/query?q={query}")
    typed = await shell(address, query)

    assert (status, json.loads(body)["error"]) == (400, "QueryError")
    assert (typed.exit_code, text in typed.stderr) == (5, True)
    assert await node.query_bytes(b"ref") == b"refund"
    assert "rebuil" not in caplog.text


@pytest.mark.parametrize("path", ["", "?q=a&q=b", "?q=a&limit=1", "?q=a&consistency=weak"])
async def test_no_option_in_a_url_is_ignored(address, path):
    assert (await http(address, f"/query{path}"))[0] == 400


async def test_an_answer_has_the_limit_of_other_reads(address):
    async with Client(address) as client:
        with pytest.raises(ClientError, match="2000 bytes, expected at most 1000"):
            await client.query_bytes(b"large")
    assert b"AnswerTooLarge" in (await http(address, "/query?q=large"))[1]


async def test_an_answer_that_is_no_bytes_is_the_fault_of_the_machine(node):
    with pytest.raises(PluginError, match="READ-5: expected bytes, observed str"):
        await node.query_bytes(b"text")


async def test_damage_is_repaired_and_the_query_repeated(node):
    Lines.damages.append(CorruptionError("a flipped bit"))

    assert await node.query_bytes(b"ref") == b"refund"
    assert Lines.damages == []


async def test_slow_reads_delay_no_command_and_no_snapshot(node, address):
    async with Client(address, timeout_s=60) as client:
        reads = [client.query_bytes(b"slow") for _ in range(8)]
        reads += [client.get(b"slow %d" % number) for number in range(8)]
        reads += [client.get_many([b"quick", b"slow"])]
        answers = asyncio.gather(*reads)
        await until_async(lambda: len(Lines.waiting) == len(reads))

        await client.apply([b"slow pay"])
        await client.take_snapshot()
        assert await client.query_bytes(b"ref") == b"refund"
        Lines.release.set()

        assert await answers == [b"slow pay"] * 8 + [b"4"] * 8 + [[b"4", b"4"]]


async def test_a_query_needs_the_right_to_read_everything(node, monkeypatch):
    users = Users()
    for name, role in {"all": "read:", "some": "read:pay", "caller": "call:"}.items():
        user = User(name, (role,), "", (hash_token(name),))
        users = users.with_named_roles([role]).with_user(user)
    monkeypatch.setattr(Lines, "stored_users", users.to_command())

    async with NodeServer(node, access=Access(ServerSection(root_token="r" * 30), node)) as server:
        for name, expected in {"all": 200, "some": 403, "caller": 403, "nobody": 401}.items():
            status, _ = await http(server.address, "/query?q=a", authorization=f"Bearer {name}")
            typed = await cli_async(
                "query",
                "--target",
                server.address,
                "refund",
                env={"DENGINE_SM_TOKEN": name},
                code=None,
            )

            assert (status, typed.stdout) == (expected, "refund" if expected == 200 else "")
        async with Client(server.address, token="all") as client:
            await wait_for_other(client.servers, b"refund", b"")
        async with Client(server.address, token="caller") as client:
            with pytest.raises(ClientError, match="has no role"):
                await wait_for_other(client.servers, encode([1, "like a Machine's call", []]), b"")


async def test_a_machine_without_queries_is_named(tmp_path):
    async with node_of("memory", tmp_path) as node, NodeServer(node) as server:
        with pytest.raises(UnsupportedError, match="'memory' has no handle_query"):
            await node.query_bytes(b"a")
        async with Client(server.address) as client:
            with pytest.raises(ClientError, match="handle_query") as raised:
                await client.query_bytes(b"a")

        assert (raised.value.code, raised.value.outcome_known) == ("UNIMPLEMENTED", True)
        assert (await http(server.address, "/query?q=a"))[0] == 501
        assert node.immediate_get() is not None


async def test_the_loader_refuses_a_declared_query_with_another_signature(tmp_path):
    class Wrong(Lines, SupportsQueries):
        async def handle_query(self, query):
            return b""

    with pytest.raises(PluginError, match="handle_query"):
        async with node_of(Wrong, tmp_path):
            pass


async def test_the_own_get_of_a_key_value_subclass_leaves_the_event_loop(tmp_path):
    class Searching(KeyValueStateMachine):
        def __init__(self, directory):
            super().__init__(directory, MemoryEngine(directory))

        def get(self, key):
            threads.append(threading.current_thread())
            return super().get(key)

    threads = []
    async with node_of(Searching, tmp_path) as node:
        await node.read(b"a")

    assert threads[-1] is not threading.current_thread()
