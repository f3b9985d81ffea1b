"""The client on a real node, and what it says when there is no answer."""

from __future__ import annotations

import asyncio
import io
import json
import os
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, suppress
from multiprocessing import get_context
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from typing import Any, Self
from urllib.request import urlopen

import pytest
from support.cli import cli_async
from support.polling import until_async
from support.wallets import node_of, rows, wallet

from dengine_sm import (
    ClientError,
    CommandFailed,
    Machine,
    ManualClock,
    Node,
    NodeBuilder,
    NodeConfig,
    Outcome,
    ProposalOutcomeUnknown,
    ReadConsistency,
    Rejected,
    command,
    query,
)
from dengine_sm.cli import _exit_codes
from dengine_sm.client import BlockingClient, Client
from dengine_sm.config import NodeSection
from dengine_sm.kv import CompareAndSwap, Delete, Put, encode_command
from dengine_sm.server import NodeServer
from dengine_sm.snapshots import verify_archive

CLOCK = ManualClock()
TIMEOUT_S = 600
"""A call reaches this timeout only when a test moves the clock of the event loop."""


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    config = NodeConfig(node=NodeSection(data_dir=tmp_path))
    async with NodeBuilder(config).clock(CLOCK).build() as node:
        yield node


@pytest.fixture
async def client(node: Node) -> AsyncIterator[Client]:
    async with (
        NodeServer(node, max_request_bytes=1_000_000, max_answer_bytes=1_000_000) as server,
        Client(server.address) as client,
    ):
        yield client


class Silent(asyncio.Protocol):
    """A server that takes requests and never answers."""

    def __init__(self) -> None:
        self.address, self.transports = "", list[asyncio.BaseTransport]()
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transports.append(transport)

    def data_received(self, data: bytes) -> None:
        self._received += data

    async def stall(self, calls: Awaitable[Any], seconds: float, requests: int = 1) -> Any:
        """Await calls; once their requests have arrived, move the clock of the event loop on."""
        self._received, running = b"", asyncio.ensure_future(calls)
        await until_async(lambda: self._received.count(b"Service/") >= requests or running.done())
        loop = asyncio.get_running_loop()
        now = loop.time
        loop.time = lambda: now() + seconds  # each test has a loop of its own
        return await running


@pytest.fixture
async def silent() -> AsyncIterator[Silent]:
    silent, loop = Silent(), asyncio.get_running_loop()
    async with await loop.create_server(lambda: silent, "127.0.0.1", 0) as server:
        silent.address = "{}:{}".format(*server.sockets[0].getsockname())
        yield silent
        for transport in silent.transports:
            transport.close()


@pytest.fixture
def switched_off() -> Iterator[str]:
    """The address of a server that does not react to connection attempts."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server, ExitStack() as queue:
        for _ in range(3):  # Linux ignores those that do not fit
            waiting = queue.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(server.getsockname())
        yield "{}:{}".format(*server.getsockname())


async def test_puts_gets_swaps_and_deletes(client: Client) -> None:
    await client.put(b"k", b"v")
    await client.put(b"empty", b"")

    assert await client.get(b"k", consistency=ReadConsistency.EVENTUAL) == b"v"
    assert not await client.compare_and_swap(b"k", None, b"w")
    assert await client.compare_and_swap(b"k", b"v", None)
    assert await client.get_many([b"empty", b"k", b"empty"]) == [b"", None, b""]
    await client.delete(b"empty")
    assert (await client.scan()).entries == ()


async def test_both_clients_back_up_a_node(node: Node) -> None:
    def back_up(address: str) -> bytes:
        with BlockingClient(address) as client:
            return b"".join(client.backup())

    async with NodeServer(node) as server, Client(server.address) as client:
        for number in range(3):
            await client.put(b"%d" % number, os.urandom(900_000))
        first = b"".join([piece async for piece in client.backup()])
        second = await asyncio.to_thread(back_up, server.address)

    assert verify_archive(io.BytesIO(first)) == verify_archive(io.BytesIO(second))
    assert verify_archive(io.BytesIO(first)).last_included == node.status().last_applied


async def test_a_key_is_gone_after_its_time_to_live(node: Node, client: Client) -> None:
    await client.put(b"k", b"v", ttl_ms=1500)
    CLOCK.advance(1.4)
    await node.tick()
    before = await client.get(b"k")
    CLOCK.advance(0.2)
    await node.tick()

    assert (before, await client.get(b"k")) == (b"v", None)


@pytest.mark.parametrize("page_entries", [1, 3, 6, 7])
async def test_pages_are_the_whole_range_once(client: Client, page_entries: int) -> None:
    expected = [(b"k%d" % i, b"v" * 80_000) for i in range(6)]
    await client.apply([encode_command(Put(key, value)) for key, value in expected[:3]])
    await client.apply([encode_command(Put(key, value)) for key, value in expected[3:]])

    pages = [page async for page in client.scan_pages(b"k", page_entries=page_entries)]

    assert [entry for page in pages for entry in page.entries] == expected
    with pytest.raises(ClientError, match="only 3 entries do; use scan_pages"):
        await client.scan()


async def test_applies_commands_in_order(client: Client) -> None:
    commands = [encode_command(Put(b"k", b"v")), b"no command", encode_command(Delete(b"k"))]

    results = await client.apply(commands)

    assert [result.index for result in results] == [1, 2, 3]
    assert [r.outcome for r in results] == [Outcome.APPLIED, Outcome.REJECTED, Outcome.APPLIED]


async def test_the_status_is_json(client: Client) -> None:
    await client.put(b"k", b"v")
    taken = await client.take_snapshot()

    status = await client.status()

    assert json.loads(json.dumps(status)) == status
    assert status["last_applied"] == status["snapshot"] == {"term": 1, "index": 1}
    assert (taken.last_included.index, len(taken.checksum), taken.format) == (1, 32, "kv/3")


async def test_a_session_executes_once(client: Client) -> None:
    session = await client.open_session()

    first = await session.propose(CompareAndSwap(b"n", None, b"1"))
    again = await session.settle()

    assert first.succeeded and again.succeeded
    assert again.index > first.index


async def test_no_answer_leaves_the_outcome_open(silent: Silent) -> None:
    async with Client(silent.address, timeout_s=TIMEOUT_S) as client:
        with pytest.raises(ClientError, match="may or may not have happened") as write:
            await silent.stall(client.put(b"k", b"v"), TIMEOUT_S)
        with pytest.raises(ClientError) as read:
            await silent.stall(client.get(b"k"), TIMEOUT_S)
        with pytest.raises(ProposalOutcomeUnknown):
            await silent.stall(client.open_session(), TIMEOUT_S)

    assert (write.value.outcome_known, read.value.outcome_known) == (False, True)


async def test_a_refusal_is_known(node: Node, client: Client) -> None:
    too_large = client.put(b"k", bytes(1_000_001))
    too_long = client.put(b"k" * 65_537, b"v")
    refused = []
    for call in (too_large, too_long):
        with pytest.raises(ClientError) as refusal:
            await call
        refused.append((refusal.value.code, refusal.value.outcome_known))
    await node.stop()
    with pytest.raises(ClientError, match="is not running") as stopped:
        await client.put(b"k", b"v")

    assert refused == [("RESOURCE_EXHAUSTED", True), ("INVALID_REQUEST", True)]
    assert stopped.value.outcome_known


async def test_nothing_is_sent_to_a_server_that_is_not_there(node: Node) -> None:
    async with NodeServer(node) as server:
        client = Client(server.address)
        with pytest.raises(ClientError, match="the client is closed"):
            await client.get(b"k")
        async with client:
            await client.put(b"k", b"v")
            await server.stop()
            with pytest.raises(ClientError) as absent:
                await client.put(b"k", b"w")
            async with NodeServer(node, listen=server.address):
                while True:
                    try:
                        value = await client.get(b"k")
                        break
                    except ClientError as exc:
                        assert exc.code == "UNAVAILABLE"

    assert (absent.value.code, absent.value.outcome_known) == ("UNAVAILABLE", True)
    assert value == b"v"


async def test_another_kind_of_server_is_told_of() -> None:
    grpc = pytest.importorskip("grpc")
    other = grpc.aio.server()
    port = other.add_insecure_port("127.0.0.1:0")
    await other.start()
    async with Client(f"127.0.0.1:{port}") as client:
        with pytest.raises(ClientError) as refusal:
            await client.put(b"k", b"v")
    await other.stop(None)

    assert (refusal.value.code, refusal.value.outcome_known) == ("UNIMPLEMENTED", True)


async def test_calls_that_are_made_together_travel_together(node: Node) -> None:
    async with NodeServer(node) as server, Client(server.address) as client:
        keys = [b"%d" % number for number in range(300)]
        await asyncio.gather(*(client.put(key, key) for key in keys))
        values = await asyncio.gather(*(client.get(key) for key in keys))
        page = await asyncio.to_thread(urlopen, f"http://{server.address}/status")
        with page:
            calls = json.load(page)["calls"]

    assert values == keys
    assert calls == 2


async def test_a_call_that_is_refused_does_not_harm_those_beside_it(client: Client) -> None:
    good, too_large = await asyncio.gather(
        client.put(b"k", b"v"), client.put(b"large", bytes(1_000_001)), return_exceptions=True
    )
    few = [client.put(b"%d" % number, bytes(400_000)) for number in range(5)]
    await asyncio.gather(*few)

    assert good is None
    assert isinstance(too_large, ClientError)
    assert await client.get(b"k") == b"v"
    values = await asyncio.gather(*(client.get(b"%d" % number) for number in range(5)))
    assert values == [bytes(400_000)] * 5


@pytest.mark.parametrize("wrong", ["k", None])
async def test_a_key_of_a_wrong_type_does_not_harm_calls_beside_it(
    client: Client, wrong: Any
) -> None:
    good, refused = await asyncio.gather(
        client.get(b"k"), client.get(wrong), return_exceptions=True
    )

    assert good is None
    assert str(refused) == f"expected bytes, observed {wrong!r}"


async def test_goes_on_at_the_next_address(node: Node, silent: Silent) -> None:
    async with NodeServer(node) as first, NodeServer(node) as second:
        targets = first.address, second.address
        async with Client(*targets) as client:
            await client.put(b"k", b"1")
            await first.stop()
            await client.put(b"k", b"2")
            assert await client.get(b"k") == b"2"
        async with Client(silent.address, second.address, timeout_s=TIMEOUT_S) as client:
            with pytest.raises(ClientError) as in_doubt:
                await silent.stall(client.put(b"k", b"3"), TIMEOUT_S)
            await client.put(b"k", b"4")

    assert not in_doubt.value.outcome_known
    assert await node.read(b"k") == b"4"


async def test_a_silent_server_leaves_time_for_the_next(
    node: Node, silent: Silent, switched_off: str
) -> None:
    async def use(first: str, call: Callable[[Client], Awaitable[object]]) -> object:
        async with Client(first, server.address, timeout_s=TIMEOUT_S) as client:
            return await call(client)

    async def increment(client: Client) -> bool:
        session = await client.open_session()
        return (await session.propose(CompareAndSwap(b"n", None, b"1"))).succeeded

    async with NodeServer(node) as server:
        calls = asyncio.gather(
            use(switched_off, lambda client: client.put(b"k", b"v")),
            use(silent.address, lambda client: client.get(b"other")),
            use(silent.address, increment),
        )
        observed = await silent.stall(calls, TIMEOUT_S / 2, requests=2)

    assert observed == [None, None, True]
    assert await node.read(b"k") == b"v"


async def test_a_custom_machines_session_opens_though_its_first_server_has_gone_silent(
    tmp_path: Path, silent: Silent
) -> None:
    async with (
        node_of(wallet(1), tmp_path / "wallet") as node,
        NodeServer(node) as server,
        Client(server.address, silent.address, timeout_s=TIMEOUT_S) as client,
    ):
        session = await client.open_session()  # its first command does the opening
        client.servers.current = 1

        result = await silent.stall(session.propose(b"5"), TIMEOUT_S / 2)

        assert result.succeeded
        assert await rows(node) == [[5, "wallet/1"]]


async def test_the_blocking_client_has_the_same_methods(node: Node) -> None:
    def use(target: str) -> list[object]:
        with BlockingClient(target) as client:
            client.put(b"a", b"1")
            session = client.open_session()
            done = session.propose(CompareAndSwap(b"a", b"1", b"2"))
            pages = [page.entries for page in client.scan_pages(page_entries=1)]
            with pytest.raises(ClientError, match="rejected: too large"):
                client.put(b"k" * 65_537, b"")
            return [client.get(b"a"), done.succeeded, pages]

    async with NodeServer(node) as server:
        observed = await asyncio.to_thread(use, server.address)

    assert observed == [b"2", True, [((b"a", b"2"),)]]
    methods = {name for name in dir(Client) if not name.startswith("_")}
    methods -= {"close", "wait_ready"}  # deprecated
    assert methods == {name for name in dir(BlockingClient) if not name.startswith("_")}


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_the_blocking_client_does_not_wait_for_a_thread_that_has_ended() -> None:
    errors: SimpleQueue[ClientError] = SimpleQueue()

    def start(call: Callable[[], object]) -> None:
        def run() -> None:
            with pytest.raises(ClientError) as caught:
                call()
            errors.put(caught.value)

        Thread(target=run, daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as silent, ExitStack() as connections:
        client = BlockingClient("{}:{}".format(*silent.getsockname()), timeout_s=60)
        start(lambda: client.get(b"k"))
        assert "use it inside 'with'" in str(errors.get(timeout=50))
        with client:
            child = get_context("fork").Process(target=lambda: client.get(b"k"), daemon=True)
            child.start()
            child.join(50)
            assert child.exitcode == 1
            start(lambda: client.put(b"k", b"v"))
            start(lambda: next(client.watch(b"k")))
            connection = connections.enter_context(silent.accept()[0])
            received = b""
            while b"/ApplyCommands" not in received or b"/Range" not in received:
                received += connection.recv(1 << 16)
        under_way = [errors.get(timeout=50) for _ in range(2)]

    assert [error.outcome_known for error in under_way] == [False, False]


class Counter(Machine):
    """Counts."""

    total: int = 0

    @command
    def add(self, number: int) -> int:
        """Add a number."""
        if number < 0:
            raise Rejected("only forward")
        self.total += number
        return self.total

    @query
    def value(self) -> int:
        return self.total

    @query
    def share(self, parts: int) -> int:
        if parts < 0:
            raise Rejected("expected people")
        return self.total // parts


class Proxy:
    """Hands on connections to a server, until it cuts them."""

    def __init__(self, target: str) -> None:
        self._host, _, self._port = target.rpartition(":")
        self._open: set[asyncio.StreamWriter] = set()

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        self.address = "{}:{}".format(*self._server.sockets[0].getsockname())
        return self

    async def __aexit__(self, *_: object) -> None:
        self.cut()
        self._server.close()

    def cut(self) -> None:
        """Reset all connections."""
        for writer in self._open:
            writer.transport.abort()
        self._open.clear()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        ours, theirs = await asyncio.open_connection(self._host, self._port)
        self._open |= {writer, theirs}
        async with asyncio.TaskGroup() as group:
            group.create_task(self._hand_on(reader, theirs))
            group.create_task(self._hand_on(ours, writer))

    async def _hand_on(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(65_536):
                writer.write(data)
        writer.close()


@asynccontextmanager
async def counting(data_dir: Path) -> AsyncIterator[tuple[Node, NodeServer]]:
    config = NodeConfig(node=NodeSection(data_dir=data_dir))
    async with (
        NodeBuilder(config).state_machine(Counter).build() as node,
        NodeServer(node) as server,
    ):
        yield node, server


async def test_commands_are_executed_once_though_connections_break(tmp_path: Path) -> None:
    async with (
        counting(tmp_path) as (node, server),
        Proxy(server.address) as proxy,
        Client(proxy.address) as client,
    ):

        async def add_many() -> None:
            for _ in range(30):
                await client.execute(Counter.add, 1)

        adding = [asyncio.create_task(add_many()) for _ in range(4)]
        for goal in (10, 50, 90):
            while await node.query(Counter.value) < goal:
                pass
            proxy.cut()
        await asyncio.gather(*adding)

        # The last cut may have come after the last command. A command is then repeated on a new
        # connection, whereas a query would fail, so the command comes first.
        with pytest.raises(Rejected, match="only forward"):
            await client.execute(Counter.add, -1)
        assert await client.query(Counter.value) == 120


async def test_errors_of_queries_arrive_as_those_of_commands(tmp_path: Path) -> None:
    async with counting(tmp_path) as (_, server), Client(server.address) as client:
        with pytest.raises(Rejected, match="expected people"):
            await client.query(Counter.share, -1)
        with pytest.raises(CommandFailed, match=r"test_client.py:\d+: ZeroDivisionError"):
            await client.query(Counter.share, 0)
        for text, message in (("-1", "Rejected: expected people"), ("0", "ZeroDivisionError")):
            with pytest.raises(ClientError, match=message) as caught:
                await client.call("share", text)
            assert (caught.value.code, caught.value.outcome_known) == ("INVALID_ARGUMENT", True)


async def test_the_shell_calls_an_application(tmp_path: Path) -> None:
    async with counting(tmp_path) as (_, server):
        observed = []
        for words in ("call add 2", "query value", "query add 2", "call value", "call"):
            result = await cli_async(*words.split(), "--target", server.address, code=None)
            observed.append((result.exit_code, result.stdout))

    assert observed[:4] == [(0, "2\n"), (0, "2\n"), (_exit_codes.REQUEST, ""), (0, "2\n")]
    assert "command  add(number: int)  Add a number.\n" in observed[4][1]
