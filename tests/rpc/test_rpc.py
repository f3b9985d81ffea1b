"""The gRPC server and client: against grpcio, curl, h2spec, each other, and hostile peers."""

from __future__ import annotations

import asyncio
import contextlib
import re
import shutil
import socket
import ssl
import struct
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import hpack
import pytest
import uvloop
from hypothesis import given, settings
from hypothesis import strategies as st
from support.effort import EFFORT
from support.polling import skip_time, until_async
from support.recorder import Recorder

from dengine_sm._rpc import Call, Channel, Limits, NotSentError, RpcError, Server, Status, _frames
from dengine_sm._rpc._client import parse_response
from dengine_sm._rpc._frames import END_HEADERS, END_STREAM, ErrorCode, frame
from dengine_sm._rpc._messages import pack
from dengine_sm._rpc._server import ServerConnection

MEGABYTES = bytes(range(256)) * 4096 * 3
GREETING = _frames.PREFACE + frame(_frames.SETTINGS, 0, 0)


class Service:
    """Handlers of every kind, and what they saw."""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self.ended: list[str] = []
        self.poured = 0
        self.released = asyncio.Event()

    async def echo(self, request: bytes, call: Call) -> bytes:
        self.calls.append(call)
        return request

    def at_once(self, request: bytes, call: Call) -> bytes:
        return request

    async def large(self, request: bytes, call: Call) -> bytes:
        return MEGABYTES

    async def refuse(self, request: bytes, call: Call) -> bytes:
        raise RpcError(Status.ABORTED, "5%41 naïve\n")

    async def fail(self, request: bytes, call: Call) -> bytes:
        raise KeyError("bug")

    async def wait(self, request: bytes, call: Call) -> bytes:
        self.calls.append(call)
        try:
            await (asyncio.sleep(float(request)) if request else self.released.wait())
        except asyncio.CancelledError:
            self.ended.append("cancelled")
            raise
        return b"slept"

    async def double(self, call: Call) -> None:
        async for message in call:
            await call.send(message)
            await call.send(message)

    async def length(self, call: Call) -> None:
        call.gzip = True
        await call.send(b"%d" % sum([len(message) async for message in call]))

    async def pour(self, call: Call) -> None:
        for _ in range(int(await anext(call))):
            await call.send(MEGABYTES[:100_000])
            self.poured += 1

    async def web(self, method: str, path: str, headers: Any, body: bytes) -> Any:
        async def parts() -> AsyncIterator[bytes]:
            for part in (method.encode(), path.encode(), headers["host"].encode(), body):
                yield part + b"\n"

        return 201, {"content-type": "text/plain"}, parts()


@pytest.fixture
def service() -> Service:
    return Service()


def serve(service: Service, **options: Any) -> Server:
    unary = ["echo", "at_once", "large", "refuse", "fail", "wait"]
    return Server(
        {f"/t/{name}": getattr(service, name) for name in unary},
        {f"/t/{name}": getattr(service, name) for name in ["double", "length", "pour"]},
        web=service.web,
        **options,
    )


@pytest.mark.slow
async def test_answers_grpcio(service: Service) -> None:
    grpc = pytest.importorskip("grpc")
    options = [("grpc.max_receive_message_length", -1)]

    async def stream() -> AsyncIterator[bytes]:
        for size in (0, 10, 70_000, 3_000_000):
            yield MEGABYTES[:size]

    async with (
        serve(service) as server,
        grpc.aio.insecure_channel(server.address, options=options) as channel,
    ):
        for name in ("echo", "at_once"):
            for compression in (None, grpc.Compression.Gzip):
                call = channel.unary_unary(f"/t/{name}")
                for message in (b"", b"x", MEGABYTES):
                    assert await call(message, compression=compression) == message
        assert await asyncio.gather(*[call(MEGABYTES) for _ in range(30)]) == [MEGABYTES] * 30
        received = [len(message) async for message in channel.stream_stream("/t/double")(stream())]
        assert received == [0, 0, 10, 10, 70_000, 70_000, 3_000_000, 3_000_000]
        assert await channel.stream_unary("/t/length")(stream()) == b"3070010"
        assert [len(m) async for m in channel.unary_stream("/t/pour")(b"50")] == [100_000] * 50
        sent_s = time.monotonic()
        await channel.unary_unary("/t/echo")(b"", timeout=9, metadata=[("a", "1"), ("a", "2")])
        seen = service.calls[-1]
        assert seen.headers["a"] == "1,2"
        left_s = seen.time_left() or 0
        assert 8.5 - (time.monotonic() - sent_s) < left_s < 10
        assert seen.peer[0] == "127.0.0.1"

        expected = {
            "refuse": (grpc.StatusCode.ABORTED, "5%41 naïve\n"),
            "fail": (grpc.StatusCode.INTERNAL, "KeyError: 'bug'"),
            "missing": (grpc.StatusCode.UNIMPLEMENTED, "no method '/t/missing'"),
        }
        for name, error in expected.items():
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await channel.unary_unary(f"/t/{name}")(b"")
            assert (caught.value.code(), caught.value.details()) == error
        assert server.memory.held == 0


async def test_our_client_calls_grpcio() -> None:
    grpc = pytest.importorskip("grpc")

    async def double(messages: Any, context: Any) -> AsyncIterator[bytes]:
        async for message in messages:
            yield message * 2

    async def refuse(message: bytes, context: Any) -> None:
        await context.abort(grpc.StatusCode.ABORTED, "5%41 naïve\n")

    server = grpc.aio.server()
    handlers = {
        "double": grpc.stream_stream_rpc_method_handler(double),
        "refuse": grpc.unary_unary_rpc_method_handler(refuse),
    }
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("t", handlers)])
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    try:
        async with Channel(address) as channel:
            assert await channel.call("/t/double", MEGABYTES[:1_000_000], timeout=20) == (
                MEGABYTES[:1_000_000] * 2
            )
            async with channel.stream("/t/double") as call:
                for message in (b"", b"ab", MEGABYTES[:70_000]):
                    await call.send(message)
                    assert await anext(call) == message * 2
                call.end()
                assert [message async for message in call] == []
            with pytest.raises(RpcError) as caught:
                await channel.call("/t/refuse", b"")
            assert (caught.value.status, caught.value.message) == (10, "5%41 naïve\n")
    finally:
        await server.stop(None)


async def test_cancels_the_handler(service: Service) -> None:
    async with serve(service) as server, Channel(server.address) as channel:
        late = asyncio.create_task(channel.call("/t/wait", b"", timeout=600))
        await until_async(lambda: service.calls)
        skip_time(600)
        with pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
            await late
        await until_async(lambda: service.ended == ["cancelled"])

        task = asyncio.create_task(channel.call("/t/wait", b""))
        await until_async(lambda: len(service.calls) == 2)
        task.cancel()
        await until_async(lambda: service.ended == ["cancelled"] * 2)
        assert await channel.call("/t/echo", b"still there") == b"still there"


async def test_a_request_that_was_given_up_half_way_is_not_taken_for_a_whole_one() -> None:
    began, completed = asyncio.Event(), []

    async def upload(call: Call) -> None:
        async for _ in call:
            began.set()
        completed.append(call)

    async with Server({}, {"/t/upload": upload}) as server, Channel(server.address) as channel:
        async with channel.stream("/t/upload") as call:
            await call.send(b"half")
            await began.wait()
        [connection] = server.connections
        assert isinstance(connection, ServerConnection)
        await until_async(lambda: not connection.running)
    assert not completed


async def test_stop_lets_calls_finish_and_gives_back_the_others(service: Service) -> None:
    async with serve(service) as server, Channel(server.address) as channel:
        finishing = asyncio.create_task(channel.call("/t/wait", b""))
        await until_async(lambda: service.calls)

        stopping = asyncio.create_task(server.stop(grace_s=100))
        await until_async(lambda: not channel.is_connected)
        with pytest.raises(NotSentError, match="cannot connect"):
            await channel.call("/t/echo", b"")
        service.released.set()
        assert await finishing == b"slept"
        await stopping

        service.released.clear()
        async with serve(service, address=server.address) as again:
            assert await channel.call("/t/echo", b"back again") == b"back again"
            hanging = asyncio.create_task(channel.call("/t/wait", b""))
            await until_async(lambda: len(service.calls) == 3)

            await again.stop(grace_s=0.01)
            with pytest.raises(RpcError, match="the server stops") as caught:
                await hanging
            assert not isinstance(caught.value, NotSentError)


@pytest.mark.parametrize(
    ("answer", "is_sent"),
    [
        (frame(_frames.RST_STREAM, 0, 1, ErrorCode.REFUSED_STREAM.to_bytes(4, "big")), False),
        (frame(_frames.GOAWAY, 0, 0, bytes(8)), False),
        (frame(_frames.GOAWAY, 0, 0, struct.pack(">II", 1, 0)), True),
        (frame(_frames.RST_STREAM, 0, 1, ErrorCode.CANCEL.to_bytes(4, "big")), True),
        (b"", True),
    ],
    ids=["refused", "goaway-before", "goaway-after", "cancelled", "closed"],
)
async def test_client_knows_what_the_server_has_seen(answer: bytes, is_sent: bool) -> None:
    async def peer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"request")
        writer.write(frame(_frames.SETTINGS, 0, 0) + answer)
        if not is_sent:
            await reader.read(-1)
        writer.close()
        ended.set()

    ended = asyncio.Event()
    listener = await asyncio.start_server(peer, "127.0.0.1", 0)
    async with listener, Channel(f"127.0.0.1:{listener.sockets[0].getsockname()[1]}") as channel:
        with pytest.raises(RpcError) as caught:
            await channel.call("/t/echo", b"request")
        assert isinstance(caught.value, NotSentError) is not is_sent
        await channel.close()
        await ended.wait()


async def test_a_channel_that_is_closed_while_it_connects_leaves_no_connection(
    service: Service,
) -> None:
    async with serve(service) as server, asyncio.timeout(30):
        channel = Channel(server.address)
        calls = [asyncio.create_task(channel.call("/t/echo", b"")) for _ in range(3)]
        await asyncio.sleep(0)  # they begin to connect
        await channel.close()

        for call in [*calls, channel.call("/t/echo", b"")]:
            with pytest.raises(NotSentError, match="is closed"):
                await call
        assert service.calls == []


@pytest.mark.parametrize("status", [b"-1", b"17", b"x", b""])
def test_a_status_that_does_not_exist_is_unknown(status: bytes) -> None:
    assert parse_response([(b"grpc-status", status)]).status is Status.UNKNOWN


async def test_speaks_tls_and_plain_http(service: Service, tmp_path: Path) -> None:
    if not (shutil.which("openssl") and shutil.which("curl")):
        pytest.skip("needs the commands openssl and curl")
    certificate, key = tmp_path / "certificate.pem", tmp_path / "key.pem"
    command = "openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=localhost"
    names = ["-addext", "subjectAltName=DNS:localhost", "-out", certificate, "-keyout", key]
    subprocess.run([*command.split(), *names], check=True, capture_output=True)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=certificate)
    context.load_cert_chain(certificate, key)
    context.verify_mode = ssl.CERT_OPTIONAL
    client_context = ssl.create_default_context(cafile=certificate)
    client_context.load_cert_chain(certificate, key)

    async def curl(*arguments: str) -> str:
        process = await asyncio.create_subprocess_exec(
            "curl", "-sS", "--cacert", str(certificate), "-w", "%{http_code} %{http_version}",
            *arguments, stdout=subprocess.PIPE,
        )  # fmt: skip
        return (await process.communicate())[0].decode()

    async with serve(service, ssl_context=context, address="localhost:0") as server:
        async with Channel(server.address, client_context) as channel:
            assert await channel.call("/t/echo", MEGABYTES) == MEGABYTES
            assert "localhost" in str(service.calls[0].peer_certificate)
        url, host = f"https://{server.address}/path", server.address
        expected = f"POST\n/path\n{host}\nbody\n201 "
        assert await curl("-d", "body", url) == expected + "2"
        assert await curl("-d", "body", "--http1.1", url) == expected + "1.1"
        large = await curl(
            "--http1.1", "-d", "x" * 5_000, "-H", "Expect: 100-continue",
            "--expect100-timeout", "60", "--max-time", "10", url, url,
        )  # fmt: skip
        assert large.count("x" * 5_000) == 2


async def test_a_reader_that_stops_costs_little(service: Service) -> None:
    async with serve(service) as server, Channel(server.address) as channel:
        async with channel.stream("/t/pour") as call:
            await call.send(b"1000")
            await anext(call)
            await asyncio.sleep(0.2)
            assert service.poured < 10
            assert await channel.call("/t/echo", b"others") == b"others"
        [connection] = server.connections
        await until_async(lambda: connection.unsent_bytes == server.memory.held == 0)


async def test_keeps_only_so_much_that_is_not_read(service: Service) -> None:
    limits = Limits(output_bytes=10_000_000)
    async with serve(service, limits=limits) as server, Channel(server.address) as channel:
        calls = [channel.call("/t/large", b"") for _ in range(20)]
        answers = await asyncio.gather(*calls, return_exceptions=True)
        refused = [answer for answer in answers if answer != MEGABYTES]
        assert 0 < len(refused) < 20
        assert {getattr(error, "status", error) for error in refused} == {Status.UNAVAILABLE}
        assert await channel.call("/t/large", b"") == MEGABYTES


async def test_who_reads_gets_every_answer() -> None:
    """Also those that are longer than what may wait."""
    waiting = []

    def large(request: bytes, call: Call) -> bytes:
        waiting.append(server.memory.unsent)
        return MEGABYTES

    server = Server({"/t/large": large}, limits=Limits(output_bytes=2_000_000))
    async with server, Channel(server.address) as channel:
        calls = [channel.call("/t/large", b"") for _ in range(20)]
        assert await asyncio.gather(*calls) == [MEGABYTES] * 20
    assert max(waiting) < len(MEGABYTES) + 1_000_000


@pytest.mark.slow
async def test_pages_that_nobody_reads_take_little_memory() -> None:
    async def page(*_: Any) -> Any:
        return 200, {}, MEGABYTES * 3

    limits = Limits(output_bytes=20_000_000, unread_s=1)
    async with Server({}, web=page, limits=limits) as server:
        writers = []
        for _ in range(6):
            reader, writer = await asyncio.open_connection(*server.address.split(":"))
            writer.write(b"GET / HTTP/1.1\r\nhost: localhost\r\n\r\n")
            await reader.readline()
            writers.append(writer)
        assert 5_000_000 < server.memory.unsent < 30_000_000
        await until_async(lambda: server.memory.unsent < 5_000_000)
        for writer in writers:
            writer.close()


@pytest.mark.slow
async def test_many_uploads_never_wait_for_each_other(service: Service) -> None:
    limits = Limits(message_bytes=4 << 20, connection_bytes=16 << 20, total_bytes=16 << 20)
    async with serve(service, limits=limits) as server, Channel(server.address) as channel:
        calls = [channel.call("/t/echo", MEGABYTES, 30) for _ in range(200)]
        answers = await asyncio.gather(*calls, return_exceptions=True)

    refused = {getattr(one, "status", one) for one in answers if one != MEGABYTES}
    assert refused <= {Status.RESOURCE_EXHAUSTED}
    assert answers.count(MEGABYTES) > 20


async def test_who_reads_least_is_closed_when_too_much_is_not_read(service: Service) -> None:
    limits = Limits(output_bytes=10_000_000)
    async with serve(service, limits=limits) as server, contextlib.AsyncExitStack() as stack:
        waiting = []
        for _ in range(6):
            channel = await stack.enter_async_context(Channel(server.address))
            await channel.call("/t/echo", b"")
            assert channel._connection is not None
            channel._connection._transport.pause_reading()  # type: ignore[attr-defined]
            waiting += [asyncio.create_task(channel.call("/t/large", b"")) for _ in range(2)]
            await asyncio.sleep(0.05)
            assert server.memory.unsent <= 20_000_000
        async with Channel(server.address) as channel:
            assert await channel.call("/t/large", b"") == MEGABYTES
        assert 0 < len(server.connections) < 6
        for call in waiting:
            call.cancel()


@pytest.mark.slow
async def test_uploads_share_the_memory(service: Service) -> None:
    limits = Limits(message_bytes=4 << 20, connection_bytes=16 << 20, total_bytes=16 << 20)
    async with serve(service, limits=limits) as server:
        channels = [Channel(server.address) for _ in range(4)]
        held = []

        async def watch() -> None:
            while True:
                held.append(server.memory.held)
                await asyncio.sleep(0.001)

        watching = asyncio.create_task(watch())
        calls = [channels[i % 4].call("/t/echo", MEGABYTES) for i in range(40)]
        assert await asyncio.gather(*calls) == [MEGABYTES] * 40
        watching.cancel()
        assert 4 << 20 < max(held) <= 16 << 20
        assert server.memory.held == 0
        with pytest.raises(RpcError, match="RESOURCE_EXHAUSTED: message of 4194305 bytes"):
            await channels[0].call("/t/echo", bytes(4194305))
        for channel in channels:
            await channel.close()


def request(stream_id: int, *more: tuple[bytes, bytes], flags: int = END_HEADERS) -> bytes:
    headers = [
        (b":method", b"POST"), (b":scheme", b"http"), (b":path", b"/t/echo"),
        (b"content-type", b"application/grpc"), *more,
    ]  # fmt: skip
    return frame(_frames.HEADERS, flags, stream_id, _frames.header_block(headers))


async def test_answers_every_ping_in_order_without_other_output(service: Service) -> None:
    async with serve(service) as server:
        reader, writer = await asyncio.open_connection(*server.address.split(":"))
        writer.write(GREETING)
        await reader.readuntil(frame(_frames.SETTINGS, _frames.ACK, 0))
        for count in (1, 3, 1):
            pings = [b"%8d" % number for number in range(count)]
            writer.write(b"".join(frame(_frames.PING, 0, 0, ping) for ping in pings))
            expected = b"".join(frame(_frames.PING, _frames.ACK, 0, ping) for ping in pings)
            assert expected == await reader.readexactly(len(expected))
        writer.close()


RESETS = [request(i) + frame(_frames.RST_STREAM, 0, i, bytes(4)) for i in range(1, 40_000, 2)]
BOMB = b"\x40\x01a\x7f\xa1\x1e" + bytes(4000) + b"\xbe" * 4000  # one header, 4,000 times


@pytest.mark.parametrize(
    "flood",
    [
        frame(_frames.SETTINGS, 0, 0) * 20_000,
        frame(_frames.PING, 0, 0, bytes(8)) * 20_000,
        request(1) + frame(_frames.DATA, 0, 1) * 20_000,
        frame(_frames.HEADERS, 0, 1) + frame(_frames.CONTINUATION, 0, 1) * 20_000,
        frame(_frames.HEADERS, 0, 1) + frame(_frames.CONTINUATION, 0, 1, bytes(999)) * 20,
        frame(_frames.HEADERS, END_HEADERS, 1, BOMB),
        b"".join(RESETS),
    ],
    ids=["settings", "pings", "empty-data", "continuations", "headers", "bomb", "resets"],
)
async def test_ends_connections_that_flood(
    service: Service, flood: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Each tick forgives, and a slow computer reads too few frames between two of them.
    monkeypatch.setattr(ServerConnection, "tick", lambda _: None)
    async with serve(service) as server, Channel(server.address) as channel:
        host, port = server.address.split(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(GREETING + flood)
        received = await asyncio.wait_for(reader.read(-1), 60)
        goodbye = frame(_frames.GOAWAY, 0, 0, bytes(8))[3:9]
        assert goodbye in received
        assert received[received.rindex(goodbye) + 13] == ErrorCode.ENHANCE_YOUR_CALM
        writer.close()
        assert await channel.call("/t/echo", b"others") == b"others"


@pytest.mark.slow
@pytest.mark.parametrize(
    "part",
    [
        request(1) + frame(_frames.DATA, 0, 1, pack(bytes(100))[:-1]),
        request(1) + frame(_frames.DATA, 0, 1, pack(bytes(100))),
        request(1).replace(b"application/grpc", b"application/text")
        + frame(_frames.DATA, 0, 1, bytes(100)),
    ],
    ids=["message", "call", "page"],
)
async def test_what_never_arrives_whole_holds_no_memory(service: Service, part: bytes) -> None:
    async with serve(service, limits=Limits(upload_s=1)) as server:
        host, port = server.address.split(":")
        _, writer = await asyncio.open_connection(host, int(port))
        writer.write(GREETING + part)
        await until_async(lambda: server.memory.held)
        await until_async(lambda: not server.memory.held)
        assert len(server.connections) == 1
        writer.close()


async def test_resets_do_not_hide_handlers_at_work(service: Service) -> None:
    calls = [
        request(number).replace(b"/t/echo", b"/t/wait")
        + frame(_frames.DATA, END_STREAM, number, b"\0\0\0\0\x0260")
        + frame(_frames.RST_STREAM, 0, number, bytes(4))
        for number in range(1, 200, 2)
    ]
    async with serve(service, limits=Limits(streams=10)) as server:
        connection = ServerConnection(server)
        connection.connection_made(Recorder())
        connection.data_received(b"".join(calls))
        await until_async(lambda: not connection.running)
        assert len(service.calls) == len(service.ended) == 10


def answers(service: Service, data: bytes) -> list[tuple[int, int, int]]:
    """Return kind, flags and stream of the frames that answer `data`."""

    async def ask() -> bytes:
        connection, transport = ServerConnection(serve(service)), Recorder()
        connection.connection_made(transport)
        connection.data_received(data)
        for _ in range(5):
            await asyncio.sleep(0)
        connection.connection_lost(None)
        return transport.sent

    sent, found, at = asyncio.run(ask()), [], 0
    while at < len(sent):
        word, flags, stream_id = _frames.FRAME_HEAD.unpack_from(sent, at)
        found.append((word & 0xFF, flags, stream_id))
        at += _frames.FRAME_HEAD.size + (word >> 8)
    return found


def test_what_is_on_its_way_to_an_ended_call_harms_no_other(service: Service) -> None:
    unknown = request(1).replace(b"/t/echo", b"/t/none")
    rest = frame(_frames.DATA, 0, 1, b"12345")
    trailers = frame(
        _frames.HEADERS, END_HEADERS | END_STREAM, 1, _frames.header_block([(b"a", b"")])
    )
    echo = request(3) + frame(_frames.DATA, END_STREAM, 3, bytes(5))

    answered = answers(service, unknown + rest + trailers + echo)

    assert [one for one in answered if one[0] in (_frames.RST_STREAM, _frames.GOAWAY)] == [
        (_frames.RST_STREAM, 0, 1)
    ]
    assert answered[-1] == (_frames.HEADERS, END_HEADERS | END_STREAM, 3)


def test_a_page_that_was_given_up_is_not_sent(service: Service) -> None:
    page = request(1, flags=END_HEADERS | END_STREAM).replace(
        b"application/grpc", b"application/text"
    )

    answered = answers(service, page + frame(_frames.DATA, 0, 1, b"late"))

    assert answered[-1] == (_frames.RST_STREAM, 0, 1)


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"", "INTERNAL: expected one message, received none"),
        (pack(b"a") * 2, "INTERNAL: expected one message, received more"),
        (pack(b"abc")[:-1], "INTERNAL: the last message is not complete"),
        (b"\x01" + pack(b"abc")[1:], "INTERNAL: malformed compressed message"),
        (pack(bytes(5 << 20), gzip=True), "RESOURCE_EXHAUSTED: message unpacks to more than"),
    ],
    ids=["none", "two", "cut", "malformed", "bomb"],
)
async def test_refuses_malformed_requests(service: Service, data: bytes, error: str) -> None:
    async with (
        serve(service) as server,
        Channel(server.address) as channel,
        channel.stream("/t/echo") as call,
    ):
        with pytest.raises(RpcError, match=error):
            await call.send_data(data)
            call.end()
            await call.only()


@pytest.mark.slow
async def test_ends_silent_connections(service: Service) -> None:
    limits = Limits(handshake_s=1, idle_s=2)
    async with serve(service, limits=limits) as server, Channel(server.address) as channel:
        host, port = server.address.split(":")
        silent = [await asyncio.open_connection(host, int(port)) for _ in range(3)]
        silent[1][1].write(GREETING)  # no calls
        silent[2][1].write(GREETING + request(1))  # a call, but no answers to PING
        waiting = asyncio.create_task(channel.call("/t/wait", b"4.5"))
        for reader, writer in silent:
            with contextlib.suppress(ConnectionError):
                await asyncio.wait_for(reader.read(-1), 10)
            writer.close()
        assert await waiting == b"slept"


HEADER_BLOCKS = [
    b"\x40\x01a\x01b", b"\x40\x01c\x14" + b"d" * 20,  # headers for the table,
    b"\xbe", b"\xbf", b"\x82\xbe", b"\x7e\x01e",  # references to it,
    b"\x20", b"\x3f\x21", b"\x3f\xe1\x1f",  # and its sizes
]  # fmt: skip


@pytest.mark.slow
@settings(max_examples=150 * EFFORT, deadline=None)
@given(st.lists(st.sampled_from(HEADER_BLOCKS), max_size=30))
def test_remembered_header_blocks_mean_what_they_say(blocks: list[bytes]) -> None:
    reader = _frames.HeaderReader(tuple, 1 << 16)
    decoder = hpack.Decoder()
    for block in blocks:
        try:
            expected = tuple(decoder.decode(block, raw=True))
        except hpack.HPACKError:
            with pytest.raises(_frames.FrameError):
                reader.read(block)
            continue
        assert reader.read(block) == expected


async def test_h2spec(service: Service) -> None:
    command = shutil.which("h2spec")
    if command is None:
        pytest.skip("h2spec is not on the PATH: go install github.com/summerwind/h2spec/cmd/h2spec")
    async with serve(service) as server:
        port = server.address.split(":")[1]
        process = await asyncio.create_subprocess_exec(
            command, "-p", port, "-o", "5", stdout=subprocess.PIPE
        )
        output = (await process.communicate())[0].decode()
    found = re.search(r"145 tests, (\d+) passed", output)
    # It counts a polite HTTP/1.1 answer to a wrong preface as a failure.
    assert found is not None and int(found[1]) >= 144, output[output.find("Failures") :]


@pytest.mark.slow
@pytest.mark.parametrize(
    "check",
    [
        test_answers_grpcio,
        test_stop_lets_calls_finish_and_gives_back_the_others,
        test_uploads_share_the_memory,
    ],
)
def test_works_on_uvloop(check: Any, service: Service) -> None:
    uvloop.run(check(service))


SHORT_OF_DESCRIPTORS = """
import asyncio, os, resource, sys
from dengine_sm._rpc import Server

async def main():
    resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
    async with Server({}) as server:
        print(server.address, flush=True)
        sys.stdin.readline()  # the connections queue up meanwhile
        for _ in range(100):
            await asyncio.sleep(0)
            os.close(os.open(os.devnull, os.O_RDONLY))

asyncio.run(main())
"""


def test_a_burst_of_connections_leaves_descriptors_for_files() -> None:
    command, pipe = [sys.executable, "-c", SHORT_OF_DESCRIPTORS], subprocess.PIPE
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True))
        assert server.stdout is not None
        host, port = server.stdout.readline().split(":")
        for _ in range(100):
            stack.enter_context(socket.create_connection((host, int(port))))

        server.communicate("\n", timeout=60)

    assert server.returncode == 0
