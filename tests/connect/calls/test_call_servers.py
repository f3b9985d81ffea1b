"""What the primary worker answers on its command socket, for both kinds of machine."""

import asyncio
import socket
import struct
from contextlib import AsyncExitStack

import pytest
from connect.custom_connections import configured
from support.polling import until_async
from support.sums import Hundreds, Sum

from dengine_sm import Machine, NodeBuilder, QueryError, Rejected, command, query
from dengine_sm._base.codec import decode, encode
from dengine_sm._connect.application import call_server, query_thread
from dengine_sm._connect.application.call_server import CallServer
from dengine_sm._connect.application.sender import MachineSender
from dengine_sm._connect.calls import command_socket
from dengine_sm._connect.calls.command_socket import QUERY_BIT, SIZE, Answer
from dengine_sm._connect.custom.call_server import CustomServer
from dengine_sm.log._envelopes import Envelope
from dengine_sm.node._commands.session_request import request_for
from dengine_sm.node._internal import core_of
from dengine_sm.node._session import IS_CUSTOM


class Tally(Machine):
    total: int = 0

    @command
    def add(self, amount: int) -> int:
        self.total += amount
        return self.total

    @query
    def read(self) -> int:
        return self.total

    @query
    def refuse(self) -> int:
        raise Rejected("not today")


class CheckedSum(Sum):
    def query(self, query):
        if query == b"wrong":
            raise QueryError("no such query")
        return super().query(query)


class StrictHundreds(Hundreds):
    pass


READ = Tally.read.to_bytes((), {})


def adding(*amounts):
    commands = [Tally.add.to_bytes((amount,), {}) for amount in amounts]
    return MachineSender.socket_prefix + encode(commands)


def answer_of(value):
    return encode([Tally.version, value])


class Link:
    """Another worker's connection to a node."""

    async def open(self, node, server_class, stack):
        self.node = node
        self.transports = set()
        near, far = socket.socketpair()
        self.transport, _ = await asyncio.get_running_loop().connect_accepted_socket(
            lambda: server_class(node, self.transports), far
        )
        self.reader, self.writer = await asyncio.open_connection(sock=near)
        stack.push_async_callback(self.close)

    async def close(self):
        self.transport.abort()
        self.writer.close()
        await self.writer.wait_closed()

    async def send(self, payload, kind=0):
        self.writer.write(SIZE.pack(len(payload) | kind) + payload)
        size, outcome = struct.unpack(">IB", await self.reader.readexactly(5))
        return Answer(outcome), await self.reader.readexactly(size)

    async def ask(self, query):
        return await self.send(query, QUERY_BIT)

    async def start_thread(self):
        """Ask until a thread has the connection; none begins while the node applies an entry."""
        while not query_thread._threads:
            await self.ask(READ)

    async def commit(self, batch):
        outcome, items = await self.send(batch)
        assert outcome is Answer.APPLIED
        return decode(items)


@pytest.fixture
async def link_to(tmp_path, monkeypatch):
    async def link_to(machine):
        builder = NodeBuilder(configured(tmp_path)).state_machine(machine)
        node = await stack.enter_async_context(builder.build())
        link = Link()
        await link.open(node, CallServer if machine is Tally else CustomServer, stack)
        return link

    monkeypatch.setattr(query_thread, "_IDLE_S", 1000)
    monkeypatch.setattr(query_thread, "_threads", set())
    async with AsyncExitStack() as stack:
        yield link_to
    await until_async(lambda: not query_thread._threads, interval_s=0.001)


def values_in(items):
    return [value for *_, value in items]


# A Machine


async def test_a_batch_of_a_machine_runs_in_order(link_to):
    link = await link_to(Tally)

    items = await link.commit(adding(1, 10, 100))
    while further := await link.commit(adding()):
        items += further

    assert values_in(items) == [answer_of(1), answer_of(11), answer_of(111)]


async def test_a_connection_with_commands_gets_no_query_thread(link_to):
    link = await link_to(Tally)

    await link.commit(adding(0))

    assert await link.ask(READ) == (Answer.APPLIED, answer_of(0))
    assert not query_thread._threads


@pytest.mark.parametrize("in_thread", [False, True])
async def test_a_query_gets_the_same_answer_from_the_loop_and_from_a_thread(
    link_to, monkeypatch, in_thread
):
    link = await link_to(Tally)
    monkeypatch.setattr(query_thread, "_MOST_THREADS", int(in_thread))
    await link.node.execute(Tally.add, 1000)
    if in_thread:
        await link.start_thread()

    assert await link.ask(READ) == (Answer.APPLIED, answer_of(1000))
    assert await link.ask(b"\xffnot a query") == (Answer.NOT_RUN, b"")
    outcome, rejection = await link.ask(Tally.refuse.to_bytes((), {}))
    assert outcome is Answer.REJECTED
    assert b"not today" in rejection

    limit_bytes = len(READ)  # the request still fits
    await link.node.execute(Tally.add, 256**limit_bytes)
    monkeypatch.setattr(command_socket, "MOST_BYTES", limit_bytes)
    assert await link.ask(READ) == (Answer.NOT_RUN, b"")


async def test_the_thread_of_a_connection_leaves_a_command_to_the_loop(link_to):
    link = await link_to(Tally)
    await link.start_thread()

    assert values_in(await link.commit(adding(5))) == [answer_of(5)]
    assert await link.ask(READ) == (Answer.APPLIED, answer_of(5))


async def test_the_thread_of_a_connection_answers_no_query_while_the_node_lags(
    link_to, monkeypatch
):
    link = await link_to(Tally)
    await link.start_thread()
    reads = core_of(link.node).reads
    monkeypatch.setattr(type(reads), "is_current", lambda _: False)

    assert await link.ask(READ) == (Answer.APPLIED, answer_of(0))
    assert not query_thread._threads


async def test_a_caller_notices_when_a_connection_with_a_thread_is_closed(link_to):
    link = await link_to(Tally)
    await link.start_thread()

    link.transport.abort()

    assert await link.reader.read() == b""
    assert not link.transports


async def test_the_query_of_a_caller_that_has_hung_up_is_cancelled(link_to, monkeypatch):
    async def run_query(node, query):
        running.set_result(asyncio.current_task())
        await asyncio.Event().wait()

    link = await link_to(Tally)
    running = asyncio.get_running_loop().create_future()
    monkeypatch.setattr(call_server, "run_query", run_query)
    link.writer.write(SIZE.pack(len(READ) | QUERY_BIT) + READ)
    task = await running

    link.writer.close()
    await asyncio.wait([task])

    assert task.cancelled()


# A custom state machine


async def test_a_batch_of_envelopes_runs_in_order_and_once(link_to):
    link = await link_to(Sum)
    ids = values_in(await link.commit(encode([bytes(Envelope.of(0, 0))] * 2)))
    first, second = (int.from_bytes(session_id, "big") for session_id in ids)
    envelopes = Envelope.of(first, 1, b"add 1"), Envelope.of(second, 1, b"add 10")

    for _ in range(2):
        assert values_in(await link.commit(encode([*map(bytes, envelopes)]))) == [b"1", b"11"]


async def test_after_a_strict_upgrade_a_worker_of_that_version_gets_a_session(link_to):
    old = await link_to(Sum)
    await old.node.propose(b"add 1")
    await old.node.stop()
    link = await link_to(StrictHundreds)

    _, opened = await link.commit(encode([bytes(IS_CUSTOM), bytes(request_for(["sum/2"]))]))

    is_refusal, _, _, session_id = opened
    assert not is_refusal
    assert int.from_bytes(session_id, "big") > 0


async def test_a_custom_query_gets_its_answer_or_its_error_or_is_left_to_grpc(link_to, monkeypatch):
    link = await link_to(CheckedSum)

    assert await link.ask(b"code") == (Answer.APPLIED, b"sum/1")
    assert await link.ask(b"wrong") == (Answer.REJECTED, b"no such query")

    monkeypatch.setattr(command_socket, "MOST_BYTES", len(b"sum/1"))
    assert await link.ask(b"code") == (Answer.NOT_RUN, b"")

    await link.node.stop()
    assert await link.ask(b"total") == (Answer.NOT_RUN, b"")
