"""A connection that has used all its stream ids is replaced, and its calls go on."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

from support.polling import until_async

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm._rpc import Channel, Limits, Server
from dengine_sm.client import Client
from dengine_sm.config import NodeSection
from dengine_sm.server import NodeServer

LAST_ID = 2**31 - 1


def leave_ids(channel, count):
    channel._connection.last_stream = LAST_ID - 2 * count


async def echo(request, call):
    return request


async def test_waiting_calls_move_to_a_new_connection_and_the_old_one_closes_at_its_end():
    served = []
    may_answer = asyncio.Event()

    async def hold(request, call):
        served.append(request)
        await may_answer.wait()
        return request

    async def by_stream(request):
        async with channel.stream("/s/echo") as call:
            await call.send(request)
            call.end()
            return await call.only()

    server = Server({"/s/echo": echo, "/s/hold": hold}, limits=Limits(streams=2))
    async with server, Channel(server.address) as channel:
        await channel.call("/s/echo", b"")
        leave_ids(channel, 3)

        # Two calls fill the connection, and the third takes the last id when the second has ended.
        requests = [("/s/hold", b"1"), ("/s/echo", b"2"), ("/s/hold", b"3")]
        early = asyncio.gather(*(channel.call(*request) for request in requests))
        late = asyncio.gather(by_stream(b"4"), channel.call("/s/echo", b"5"))

        assert await asyncio.wait_for(late, 10) == [b"4", b"5"]
        assert len(server.connections) == 2

        may_answer.set()
        assert await early == [b"1", b"2", b"3"]
        assert served == [b"1", b"3"]
        assert channel.spent_connections == 1
        await until_async(lambda: len(server.connections) == 1)


async def test_a_clients_writes_and_watches_neither_fail_nor_repeat(tmp_path):
    config = NodeConfig(node=NodeSection(data_dir=tmp_path))
    keys = [b"key-%d" % number for number in range(10)]

    async with (
        NodeBuilder(config).build() as node,
        NodeServer(node) as server,
        Client(server.address) as client,
    ):
        await client.put(b"key", b"")
        [unary] = client.servers._channels
        leave_ids(unary, 3)

        watches = [client.watch(prefix=b"key", start_revision=1) for _ in range(3)]
        async with aclosing(watches[0]), aclosing(watches[1]), aclosing(watches[2]):
            await anext(watches[0])
            [(_, _, streaming)] = client.servers._streaming
            leave_ids(streaming, 1)
            await anext(watches[1])
            await anext(watches[2])
            calls = {call for made in streaming._connections for call in made.streams.values()}

            await asyncio.gather(*(client.put(key, b"") for key in keys))
            await client.put(b"key-end", b"")

            for watch in watches:
                seen = [(await anext(watch)).key for _ in range(len(keys) + 1)]
                assert sorted(seen) == [*keys, b"key-end"]
            assert [call.is_closed for call in calls] == [False] * 3
            assert unary.spent_connections == streaming.spent_connections == 1
