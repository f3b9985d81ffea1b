"""A name with several addresses, of which some are silent, slow or wrong."""

from __future__ import annotations

import asyncio
import socket
import ssl
import sys
from contextlib import asynccontextmanager

import pytest
import trustme
from support.polling import until_async
from support.ports import free_port
from support.several_addresses import SILENT, SOUND, dropping_packets, name_for, sockets_to

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm._base.system import lookups
from dengine_sm._rpc import Channel, NotSentError, RpcError, Server, _client
from dengine_sm.client import Client
from dengine_sm.config import NodeSection
from dengine_sm.server import NodeServer

AUTHORITY = trustme.CA()
OTHER = "127.0.0.3"


async def echo(request, call):
    return request


def port_of(server):
    return int(server.address.rpartition(":")[2])


def client_context():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    AUTHORITY.configure_trust(context)
    return context


def tls_server(name, address=f"{SOUND}:0", *, needs_certificate=False):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    AUTHORITY.issue_cert(name).configure_cert(context)
    if needs_certificate:
        context.verify_mode = ssl.CERT_REQUIRED
    return Server({"/s/echo": echo}, address=address, ssl_context=context)


@asynccontextmanager
async def answering(answer):
    """Yield the port of a server that sends some bytes and hangs up."""

    def serve(reader, writer):
        writer.write(answer)
        writer.close()

    async with await asyncio.start_server(serve, SOUND, 0) as server:
        yield server.sockets[0].getsockname()[1]


async def test_a_client_reaches_the_second_address(tmp_path, monkeypatch):
    name = name_for(monkeypatch, SILENT, SOUND)
    config = NodeConfig(node=NodeSection(data_dir=tmp_path))

    async with NodeBuilder(config).build() as node, NodeServer(node) as server:
        port = port_of(server)
        with dropping_packets(port):
            async with Client(f"{name}:{port}") as client:
                await client.put(b"greeting", b"hello")

                assert sockets_to(SILENT, port) == 0
                assert sockets_to(SOUND, port) == 1


@pytest.mark.slow
async def test_a_slow_first_address_wins_after_the_second_has_failed(monkeypatch):
    name = name_for(monkeypatch, SILENT, SOUND)

    async with answering(b"") as port:
        with dropping_packets(port) as listener:
            has_failed = asyncio.Event()

            async def attempt(ip):
                _, writer = await asyncio.open_connection(ip, port)
                writer.close()
                if ip == SOUND:
                    has_failed.set()
                    raise ConnectionResetError
                return ip

            racing = asyncio.create_task(lookups.race(name, attempt))
            await has_failed.wait()
            listener.accept()[0].close()  # TCP's next retransmission gets through

            assert await racing == SILENT


async def test_an_address_that_stalls_in_the_handshake_is_passed_and_closed(monkeypatch):
    name = name_for(monkeypatch, OTHER, SOUND)

    async with tls_server(name) as server:
        port = port_of(server)
        with socket.create_server((OTHER, port)):
            async with Channel(f"{name}:{port}", client_context()) as channel:
                assert await channel.call("/s/echo", b"hello") == b"hello"
                assert sockets_to(OTHER, port) == 0


@pytest.mark.parametrize("has_tls", [False, True])
async def test_one_connection_stays_if_both_addresses_answer(monkeypatch, has_tls):
    monkeypatch.setattr(lookups, "_HEAD_START_S", 0)
    name = name_for(monkeypatch, SOUND, OTHER)
    port = free_port()

    def server_at(ip):
        address = f"{ip}:{port}"
        return tls_server(name, address) if has_tls else Server({"/s/echo": echo}, address=address)

    channel = Channel(f"{name}:{port}", client_context() if has_tls else None)
    async with server_at(SOUND), server_at(OTHER), channel:
        assert await channel.call("/s/echo", b"hello") == b"hello"
        assert sockets_to(SOUND, port) + sockets_to(OTHER, port) == 1


async def test_a_cancelled_call_leaves_no_socket_and_no_task(monkeypatch):
    name = name_for(monkeypatch, SILENT, OTHER)
    port = free_port()
    tasks = asyncio.all_tasks()

    with dropping_packets(port), socket.create_server((OTHER, port)):
        async with Channel(f"{name}:{port}", client_context()) as channel:
            calling = asyncio.create_task(channel.call("/s/echo", b""))
            await until_async(lambda: sockets_to(SILENT, port) and sockets_to(OTHER, port))

            calling.cancel()

            await until_async(lambda: asyncio.all_tasks() == tasks, timeout_s=10)
            await until_async(lambda: not sockets_to(OTHER, port), timeout_s=10)
            assert sockets_to(SILENT, port) == 0


@pytest.mark.parametrize("turns", range(8))
async def test_each_result_is_returned_or_discarded_whenever_the_race_is_cancelled(
    monkeypatch, turns
):
    monkeypatch.setattr(lookups, "_HEAD_START_S", 0)
    name = name_for(monkeypatch, SOUND, OTHER)
    both_run = asyncio.Barrier(3)
    opened = []
    closed = []

    async def attempt(ip):
        await both_run.wait()
        opened.append(ip)
        return ip

    racing = asyncio.create_task(lookups.race(name, attempt, closed.append))
    await until_async(lambda: both_run.n_waiting == 2)
    await both_run.wait()
    for _ in range(turns):
        await asyncio.sleep(0)
    racing.cancel()
    await asyncio.wait([racing])

    returned = [] if racing.cancelled() else [racing.result()]
    await until_async(lambda: sorted(closed + returned) == sorted(opened), timeout_s=10)


@pytest.mark.parametrize("addresses", [(SILENT, SOUND), (SOUND, OTHER)])
async def test_no_other_address_hides_a_wrong_certificate(monkeypatch, addresses):
    name = name_for(monkeypatch, *addresses)
    if SILENT not in addresses:
        monkeypatch.setattr(lookups, "_HEAD_START_S", 3600)

    async with tls_server("another.test") as wrong:
        port = port_of(wrong)
        channel = Channel(f"{name}:{port}", client_context())
        with dropping_packets(port):
            async with tls_server(name, f"{OTHER}:{port}"), channel:
                with pytest.raises(NotSentError, match="CERTIFICATE_VERIFY_FAILED") as caught:
                    await channel.call("/s/echo", b"")

    assert caught.value.is_lasting


@pytest.fixture
def ended_before_the_first_call(monkeypatch):
    """Let the server's reaction arrive before the race is decided, as it may on a near server."""
    dial = _client.dial

    async def dial_slowly(*arguments):
        transport, connection = await dial(*arguments)
        await until_async(lambda: connection.is_closing)
        return transport, connection

    monkeypatch.setattr(_client, "dial", dial_slowly)


@pytest.mark.usefixtures("ended_before_the_first_call")
@pytest.mark.parametrize(
    ("answer", "cause"),
    [(b"", "it may be starting"), (b"HTTP/1.1 400 Bad Request\r\n\r\n", "is not HTTP/2")],
)
async def test_an_early_end_is_named(monkeypatch, answer, cause):
    name = name_for(monkeypatch, OTHER, SOUND)

    async with answering(answer) as port, Channel(f"{name}:{port}") as channel:
        with pytest.raises(NotSentError, match=cause):
            await channel.call("/s/echo", b"", timeout=10)


@pytest.mark.usefixtures("ended_before_the_first_call")
@pytest.mark.parametrize("has_tls", [False, True])
async def test_an_early_refusal_by_tls_is_named(monkeypatch, has_tls):
    name = name_for(monkeypatch, OTHER, SOUND)

    async with tls_server(name, needs_certificate=True) as server:
        context = client_context() if has_tls else None
        async with Channel(f"{name}:{port_of(server)}", context) as channel:
            with pytest.raises(RpcError, match=r"do both sides use TLS|CERTIFICATE_REQUIRED"):
                await channel.call("/s/echo", b"", timeout=10)


async def test_the_question_about_tls_reaches_the_second_address(monkeypatch):
    monkeypatch.setattr(lookups, "_HEAD_START_S", 0)
    name = name_for(monkeypatch, SILENT, SOUND)

    async with tls_server(name) as server, Channel(f"{name}:{port_of(server)}") as channel:
        with dropping_packets(port_of(server)), pytest.raises(RpcError, match="both sides use TLS"):
            await channel.call("/s/echo", b"")


async def test_the_families_alternate_and_the_last_failure_is_raised(monkeypatch):
    monkeypatch.setattr(lookups, "_HEAD_START_S", 3600)
    name = name_for(monkeypatch, "::1", "::2", "::3", SOUND)
    tried = []

    async def attempt(ip):
        tried.append(ip)
        raise ConnectionRefusedError(ip)

    with pytest.raises(ConnectionRefusedError, match="::3"):
        await lookups.race(name, attempt)
    assert tried == ["::1", SOUND, "::2", "::3"]


@pytest.mark.skipif(sys.version_info < (3, 12), reason="needs eager tasks")
async def test_an_eager_attempt_may_fail_without_waiting(monkeypatch):
    name = name_for(monkeypatch, "::1", SOUND)
    loop = asyncio.get_running_loop()

    async def attempt(ip):
        if ip != SOUND:
            raise OSError("this host has no IPv6")
        return ip

    loop.set_task_factory(asyncio.eager_task_factory)
    try:
        assert await lookups.race(name, attempt) == SOUND
    finally:
        loop.set_task_factory(None)
