"""A name with several addresses, of which one accepts connections but serves none."""

from __future__ import annotations

import asyncio
import socket
import ssl

import pytest
import trustme
from support.polling import until_async
from support.ports import free_port
from support.several_addresses import SOUND, name_for, sockets_to

from dengine_sm._rpc import Channel, NotSentError, Server

FROZEN = "127.0.0.3"


async def echo(request, call):
    return request


def port_of(server):
    return int(server.address.rpartition(":")[2])


async def test_each_new_connection_passes_a_frozen_address_and_closes_it(monkeypatch):
    name = name_for(monkeypatch, FROZEN, SOUND)

    async with Server({"/s/echo": echo}, address=f"{SOUND}:0") as server:
        port = port_of(server)
        with socket.create_server((FROZEN, port)):
            async with Channel(f"{name}:{port}") as channel:
                for _ in range(2):
                    assert await channel.call("/s/echo", b"hello", timeout=30) == b"hello"
                    await until_async(lambda: not sockets_to(FROZEN, port))
                    channel.disconnect()


async def test_a_proxy_that_hangs_up_is_passed(monkeypatch):
    name = name_for(monkeypatch, FROZEN, SOUND)

    async with Server({"/s/echo": echo}, address=f"{SOUND}:0") as server:
        port = port_of(server)
        proxy = await asyncio.start_server(lambda _, writer: writer.close(), FROZEN, port)
        async with proxy, Channel(f"{name}:{port}") as channel:
            assert await channel.call("/s/echo", b"hello", timeout=30) == b"hello"


async def test_a_proxy_that_ends_tls_for_a_frozen_server_is_passed(monkeypatch):
    name = name_for(monkeypatch, FROZEN, SOUND)
    authority = trustme.CA()
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert(name).configure_cert(serving)
    calling = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authority.configure_trust(calling)

    async with Server({"/s/echo": echo}, address=f"{SOUND}:0", ssl_context=serving) as server:
        port = port_of(server)
        loop = asyncio.get_running_loop()
        proxy = await loop.create_server(asyncio.Protocol, FROZEN, port, ssl=serving)
        async with proxy, Channel(f"{name}:{port}", calling) as channel:
            assert await channel.call("/s/echo", b"hello", timeout=30) == b"hello"


async def test_nothing_is_sent_or_left_open_if_all_addresses_are_frozen(monkeypatch):
    name = name_for(monkeypatch, FROZEN, SOUND)
    port = free_port()

    with socket.create_server((FROZEN, port)), socket.create_server((SOUND, port)):
        async with Channel(f"{name}:{port}") as channel:
            with pytest.raises(NotSentError):
                await channel.call("/s/echo", b"", timeout=0.4)

            await until_async(lambda: not sockets_to(FROZEN, port) + sockets_to(SOUND, port))
