"""What a client says when a server closes a connection without an answer."""

from __future__ import annotations

import asyncio
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress

import pytest
import trustme
from support.polling import until_async

from dengine_sm._rpc import Channel, RpcError, Server, Status, _client, _dialling, _frames

AUTHORITY = trustme.CA()


async def echo(request, call):
    return request


@pytest.fixture(autouse=True)
def patient_question(monkeypatch):
    monkeypatch.setattr(_dialling, "_ASK_S", 3600)


def client_context():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    AUTHORITY.configure_trust(context)
    return context


def server_context():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    AUTHORITY.issue_cert("127.0.0.1").configure_cert(context)
    return context


@asynccontextmanager
async def listening(serve):
    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def call(channel):
    await channel.call("/s/echo", b"")


async def read_stream(channel):
    await (await channel.open("/s/echo", None, None)).only()


@pytest.mark.parametrize("use", [call, read_stream])
@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.parametrize("read_bytes", [1, 1 << 16], ids=["reset", "closed"])
async def test_a_proxy_whose_server_is_starting_raises_no_question_of_tls(use, has_tls, read_bytes):
    async def hang_up(reader, writer):
        await reader.read(read_bytes)
        writer.transport.abort() if read_bytes == 1 else writer.close()

    context = client_context() if has_tls else None
    async with listening(hang_up) as address, Channel(address, context) as channel:
        with pytest.raises(RpcError, match="it may be starting") as caught:
            await use(channel)

    assert "TLS" not in caught.value.message
    assert not caught.value.is_lasting


@pytest.mark.parametrize("use", [call, read_stream])
async def test_a_client_without_tls_is_told_of_a_server_with_it(use):
    server = Server({"/s/echo": echo}, ssl_context=server_context())
    async with server, Channel(server.address) as channel:
        with pytest.raises(RpcError, match="do both sides use TLS"):
            await use(channel)


async def test_a_server_that_has_answered_without_a_limit_of_streams_is_not_asked_about_tls():
    """etcd sends no such limit."""
    writers = []

    async def greet_and_leave(reader, writer):
        await reader.read(1)
        writers.append(writer)
        writer.write(_frames.settings({}))
        writer.write_eof()

    async with listening(greet_and_leave) as address, Channel(address) as channel:
        with pytest.raises(RpcError) as caught:
            await call(channel)
        for writer in writers:
            writer.close()

    assert (caught.value.message, len(writers)) == ("connection lost: closed", 1)


async def test_a_channel_that_closes_does_not_wait_for_the_question_about_tls():
    writers = []

    async def hang_up_once(reader, writer):
        await reader.read(1)
        writers.append(writer)
        if len(writers) == 1:
            writer.close()

    async with listening(hang_up_once) as address:
        async with Channel(address) as channel:
            calling = asyncio.create_task(call(channel))
            await until_async(lambda: len(writers) == 2)

        with pytest.raises(RpcError, match="connection lost"):
            await calling
        writers[1].close()


async def test_a_deadline_during_the_question_about_tls_still_reports_the_hang_up():
    writers = []

    async def hang_up_once(reader, writer):
        await reader.read(1)
        writers.append(writer)
        if len(writers) == 1:
            writer.close()

    loop = asyncio.get_running_loop()
    now = loop.time
    async with listening(hang_up_once) as address, Channel(address) as channel:
        calling = asyncio.create_task(channel.call("/s/echo", b"", timeout=600))
        await until_async(lambda: len(writers) == 2)

        with pytest.MonkeyPatch.context() as patch, pytest.raises(RpcError) as caught:
            patch.setattr(loop, "time", lambda: now() + 601)
            await calling
        writers[1].close()

    assert caught.value.status is Status.UNAVAILABLE


def test_a_call_cancelled_at_the_end_of_its_handshake_leaves_no_connection_open(monkeypatch):
    """uvloop would wait for the server's goodbye, and then fail to close its event loop."""
    uvloop = pytest.importorskip("uvloop")
    connection_made = _client.ClientConnection.connection_made

    async def cancelled_call(address):
        def cancel(connection, transport):
            connection_made(connection, transport)
            calling.cancel()

        monkeypatch.setattr(_client.ClientConnection, "connection_made", cancel)
        async with Channel(address, client_context()) as channel:
            calling = asyncio.create_task(call(channel))
            await asyncio.wait([calling])
        return calling.cancelled()

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        secure = server_context().wrap_socket
        accepted = pool.submit(lambda: secure(listener.accept()[0], server_side=True))
        try:
            assert uvloop.run(cancelled_call(f"127.0.0.1:{listener.getsockname()[1]}"))
        finally:
            with suppress(OSError):
                accepted.result().close()
