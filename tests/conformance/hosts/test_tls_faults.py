"""Over TLS, the kit injects only the faults that a network can cause."""

from __future__ import annotations

import asyncio
import socket
import ssl
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress

import pytest
import trustme

from dengine_sm._rpc import Channel, RpcError, Server
from dengine_sm.conformance._hosts.tripwire import Tripwire, fail, points_for

HOST = "127.0.0.1"


async def echo(request: bytes, call: object) -> bytes:
    return request


@pytest.fixture
def authority() -> trustme.CA:
    return trustme.CA()


@pytest.fixture
def context(authority: trustme.CA) -> ssl.SSLContext:
    return ssl.create_default_context(cadata=authority.cert_pem.bytes().decode())


@pytest.fixture
async def address(authority: trustme.CA) -> AsyncIterator[str]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert(HOST).configure_cert(context)

    async with Server({"/t/echo": echo}, address=f"{HOST}:0", ssl_context=context) as server:
        yield server.address


@pytest.fixture
def tripwire() -> Iterator[Tripwire]:
    """The tests arm it in a thread of their own, so that it does not observe the server."""
    yield Tripwire()
    threading.setprofile(None)


async def test_a_channel_survives_a_failure_of_each_operation(address, context, tripwire):
    async def call(point: int) -> list[str]:
        tripwire.arm(point, fail, is_opaque=False)
        try:
            async with Channel(address, context) as channel:
                with suppress(RpcError):
                    await channel.call("/t/echo", b"")
        finally:
            operations = tripwire.disarm()
        return operations

    operations = await asyncio.to_thread(asyncio.run, call(-1))
    for point in points_for("fail", operations):
        await asyncio.to_thread(asyncio.run, call(point))

    assert {one.partition(".")[0] for one in operations} & {"socket", "ssl"} == {"socket"}


async def test_a_blocking_tls_socket_gets_faults(address, context, tripwire):
    def send() -> None:
        plain = socket.create_connection((HOST, int(address.rpartition(":")[2])))
        with context.wrap_socket(plain, server_hostname=HOST) as connection:
            tripwire.arm(0, fail, is_opaque=False)
            try:
                connection.send(b"request")
            finally:
                tripwire.disarm()

    with pytest.raises(ConnectionResetError):
        await asyncio.to_thread(send)
