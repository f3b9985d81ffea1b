"""A channel replaces a connection whose server has gone silent."""

from __future__ import annotations

import asyncio

import pytest
from support.polling import until_async

from dengine_sm._rpc import Channel, RpcError, Server


async def echo(request, call):
    return request


async def wait(request, call):
    await asyncio.Event().wait()


def stay_silent(connection):
    """Drop all input, as a NAT does that has forgotten the connection, and let seconds pass."""
    connection.data_received = lambda data: None
    connection.tick()
    connection.tick()


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_call_that_is_given_up_in_silence_replaces_the_connection(is_cancelled):
    async with Server({"/t/echo": echo}) as server, Channel(server.address) as channel:
        await channel.call("/t/echo", b"")
        stay_silent(channel._connection)

        with pytest.raises(TimeoutError if is_cancelled else RpcError):
            async with asyncio.timeout(0.01 if is_cancelled else None):
                await channel.call("/t/echo", b"", None if is_cancelled else 0.01)

        assert await channel.call("/t/echo", b"again", 20) == b"again"


async def test_other_calls_keep_the_replaced_connection_until_the_channel_closes():
    async with Server({"/t/echo": echo, "/t/wait": wait}) as server:
        async with Channel(server.address) as channel:
            waiting = asyncio.create_task(channel.call("/t/wait", b""))
            await until_async(lambda: channel.is_connected and channel._connection.streams)
            stay_silent(channel._connection)
            with pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
                await channel.call("/t/echo", b"", 0.01)

            assert await channel.call("/t/echo", b"again", 20) == b"again"
            assert not waiting.done()

        with pytest.raises(RpcError, match="connection lost"):
            await waiting


async def test_a_timeout_keeps_a_connection_that_answers():
    async with (
        Server({"/t/echo": echo, "/t/wait": wait}) as server,
        Channel(server.address) as channel,
    ):
        await channel.call("/t/echo", b"")
        with pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
            await channel.call("/t/wait", b"", 0.01)

        assert channel.is_connected


async def test_an_idle_connection_skips_its_ticks_but_counts_the_time():
    async with Server({"/t/echo": echo}) as server, Channel(server.address) as channel:
        await channel.call("/t/echo", b"")
        connection = channel._connection
        connection.silent_s = 1
        connection.tick()
        connection._nap.cancel()
        connection._end_nap()
        assert connection.silent_s == 12

        nap = connection._nap
        assert await channel.call("/t/echo", b"again", 20) == b"again"
        assert nap.cancelled()
