"""Clients that send anything, and honest calls among it, which must be answered.

As a program it goes on for longer: `python tests/rpc/test_rpc_fuzz.py 10000000 7` sends ten million
inputs, of clients from number 7 on.
"""

from __future__ import annotations

import asyncio
import random
import sys
import time
from collections.abc import Iterator

from support.recorder import Recorder

from dengine_sm._rpc import Call, Later, Server, _frames
from dengine_sm._rpc._frames import END_HEADERS, END_STREAM, PADDED, WITH_PRIORITY, frame
from dengine_sm._rpc._messages import pack
from dengine_sm._rpc._server import ServerConnection
from dengine_sm._rpc._web import Answer

MESSAGE = pack(b"hi")


def head(path: bytes, *more: tuple[bytes, bytes], kind: bytes = b"application/grpc") -> bytes:
    fields = [(b":path", path), (b"content-type", kind), *more]
    return b"\x83\x86" + _frames.header_block(fields)  # POST, http


AT_ONCE, LATER, ECHO, TWICE = map(head, (b"/at_once", b"/later", b"/echo", b"/twice"))
PAGE = head(b"/page", kind=b"text/plain")
REQUESTS = [
    AT_ONCE, LATER, ECHO, TWICE, PAGE, head(b"/pour"), head(b"/wait"), head(b"/none"),
    head(b"/never", (b"grpc-timeout", b"1n")), head(b"/wait", (b"grpc-timeout", b"1n")),
    head(b"/twice", (b"grpc-timeout", b"99999999H")),
]  # fmt: skip
TRAILERS = _frames.header_block([(b"x-trailer", b"1")])
BLOCKS = [
    *REQUESTS, TRAILERS, b"", head(b"/echo", (b"te", b"x")),
    b"\x40\x01a\x01b\xbe", b"\xbe\xbf", b"\x20", b"\x3f\xe1\x1f",  # the compression table
]  # fmt: skip
BODIES = [
    MESSAGE, MESSAGE, MESSAGE * 3, MESSAGE[:3], MESSAGE[3:], b"", bytes(50),
    pack(bytes(9999), gzip=True), b"\x01\0\0\0\x02hi", b"\0\0\0\x3f\xfb" + bytes(16_379),
    b"\0\0\x02\0\0", b"\0\xff\0\0\0",
]  # fmt: skip
OTHERS = [
    bytes(4), b"\0\0\0\x01", b"\x7f\xff\xff\xff", bytes(8), bytes(5), b"\0\0\0\x07\0", b"",
    b"\0\x04\0\0\0\x05", b"\0\x04\x7f\xff\xff\xff", b"\0\x01\0\0\0\0", b"\0\x03\0\0\0\0",
]  # fmt: skip
HARMLESS = [
    frame(_frames.PING, 0, 0, b"12345678"), frame(_frames.WINDOW_UPDATE, 0, 0, b"\0\0\xff\xff"),
    frame(_frames.SETTINGS, 0, 0, b"\0\x04\0\x0f\xff\xff"), frame(_frames.SETTINGS, _frames.ACK, 0),
    frame(_frames.PRIORITY, 0, 99, b"\0\0\0\0\5"), frame(77, 255, 3, b"unknown"),
]  # fmt: skip
ANSWER = _frames.header_block([(b"grpc-status", b"0")])


class Client:
    """One connection, and what the server must do with it."""

    def __init__(self, server: Server, number: int) -> None:
        self.number = number
        self.inputs = 0
        self.connection = ServerConnection(server)
        self._transport = Recorder()
        self.connection.connection_made(self._transport)
        self._random = random.Random(number)
        self._is_lawful = number % 3 == 0  # HTTP/2 allows all that it sends
        self._last = self._honest = -1
        self._answer = b""
        self._hit: set[int] = set()  # streams that unlawful frames were for
        self._ended: set[int] = set()

    def send(self) -> None:
        """Send strange calls, any frames, and an honest call."""
        self.inputs += 1
        chance, pick, connection = self._random.random, self._random.choice, self.connection
        parts = [pick(HARMLESS)] if chance() < 0.3 else []
        if connection.window < 200_000:
            parts.append(frame(_frames.WINDOW_UPDATE, 0, 0, b"\0\x10\0\0"))
        if connection.peer_window < 200_000:
            parts.append(frame(_frames.SETTINGS, 0, 0, b"\0\x04\0\x0f\xff\xff"))
        if chance() < 0.3:
            parts += self._strange_call()
        honest = self._honest = self._last = self._last + 2
        message, block = b"%d" % honest, pick([AT_ONCE, LATER, ECHO, TWICE])
        self._answer = pack(message) * (1 + (block is TWICE))
        calls = [
            frame(_frames.HEADERS, END_HEADERS, honest, block),
            frame(_frames.DATA, END_STREAM, honest, pack(message, gzip=chance() < 0.1)),
        ]
        if not self._is_lawful:
            while chance() < 0.2:
                calls.insert(int(chance() * 3), self._any_frame())
        data = b"".join(parts + calls)
        cut = int(chance() * 2 * len(data))
        connection.data_received(data[:cut])
        if cut < len(data):
            connection.data_received(data[cut:])

    def _strange_call(self) -> Iterator[bytes]:
        """Yield frames that HTTP/2 allows, whatever gRPC makes of them."""
        chance, pick = self._random.random, self._random.choice
        stream = self._last = self._last + 2
        block = pick(REQUESTS)
        if chance() < 0.2:
            yield frame(
                _frames.HEADERS,
                PADDED | WITH_PRIORITY,
                stream,
                b"\2" + bytes(5) + block[:9] + bytes(2),
            )
            yield frame(_frames.CONTINUATION, END_HEADERS, stream, block[9:])
        else:
            yield frame(_frames.HEADERS, END_HEADERS, stream, block)
        while chance() < 0.6:
            yield frame(_frames.DATA, 0, stream, pick(BODIES))
        if chance() < 0.3:
            yield frame(_frames.RST_STREAM, 0, stream, bytes(4))
        elif chance() < 0.5:
            yield frame(_frames.HEADERS, END_HEADERS | END_STREAM, stream, TRAILERS)

    def _any_frame(self) -> bytes:
        chance, pick = self._random.random, self._random.choice
        kind = pick([0, 0, 0, 1, 1, 1, 3, 8, *range(11)])
        payload = pick(BODIES if kind == 0 else BLOCKS if kind in (1, 9) else OTHERS)
        if chance() < 0.1:
            at = int(chance() * len(payload))
            payload = payload[:at] + self._random.randbytes(int(chance() * 4)) + payload[at + 1 :]
        stream = max(0, pick([0, 1, 2, *range(self._last - 4, self._last + 4)]))
        self._hit.add(stream)
        return frame(kind, pick([0, 1, 4, 5, 4, 5, 8, 12, 36, 255]), stream, payload)

    def is_content(self) -> bool:
        """Check what the server has sent; return whether the conversation goes on."""
        sent, self._transport.sent = self._transport.sent, b""
        at, answer = 0, b""
        while at < len(sent):
            word, flags, stream = _frames.FRAME_HEAD.unpack_from(sent, at)
            end = at + _frames.FRAME_HEAD.size + (word >> 8)
            kind, payload, at = word & 0xFF, sent[at + _frames.FRAME_HEAD.size : end], end
            if kind == _frames.GOAWAY:
                assert not self._is_lawful, payload
                return False
            if kind in (_frames.DATA, _frames.HEADERS):
                assert stream in self._hit or stream not in self._ended, "a frame behind the end"
                if stream == self._honest:
                    answer += payload
            if kind == _frames.RST_STREAM or (kind < 2 and flags & END_STREAM):
                self._ended.add(stream)
        connection = self.connection
        is_free = not (connection._rest or connection._block_stream)
        is_blocked = min(connection.window, connection.peer_window) < 100
        if is_free and not is_blocked and self._honest not in self._hit:
            assert answer.endswith(self._answer + ANSWER), (self._honest, answer)
        if self.inputs % 50 == 0:
            connection.tick()  # a second is over
        return is_free and self.inputs < 300


async def talk(inputs: int, first: int = 0) -> int:
    """Serve a hundred clients at a time; return how many there were."""
    names = ("echo", "at_once", "later", "never", "wait")
    handlers = {f"/{name}": globals()[name] for name in names}
    server = Server(handlers, {"/twice": twice, "/pour": pour}, web=page)
    clients: list[Client] = []
    number = first
    bugs: list[object] = []  # in callbacks, which nobody awaits
    asyncio.get_running_loop().set_exception_handler(lambda _, context: bugs.append(context))
    while inputs > 0 or clients:
        while len(clients) < 100 and inputs > 0:
            clients.append(Client(server, number))
            number += 1
        try:
            for one in clients:
                one.send()
            for _ in range(6):
                await asyncio.sleep(0)
            inputs -= len(clients)
            gone = []
            for one in clients:
                if not one.is_content() or inputs <= 0:
                    gone.append(one)
            for one in gone:
                one.connection.connection_lost(None)
                clients.remove(one)
            for _ in range(4):
                await asyncio.sleep(0)
            for one in gone:
                assert not (one.connection.streams or one.connection.running)
                assert one.connection.memory.held == one.connection.unsent_bytes == 0
            assert not bugs
        except Exception as exc:
            exc.add_note(f"client {one.number}, input {one.inputs}")
            raise
    assert server.memory.held == server.memory.unsent == len(server.connections) == 0
    return number - first


async def echo(request: bytes, call: Call) -> bytes:
    return request


def at_once(request: bytes, call: Call) -> bytes:
    return request


def later(request: bytes, call: Call) -> Later:
    answer = never(request, call)
    asyncio.get_running_loop().call_soon(
        lambda: answer.future.done() or answer.future.set_result(0)
    )
    return answer


def never(request: bytes, call: Call) -> Later:
    return Later(asyncio.get_running_loop().create_future(), lambda done: request[done.result() :])


async def wait(request: bytes, call: Call) -> bytes:
    await asyncio.sleep(60)
    return request


async def twice(call: Call) -> None:
    async for message in call:
        await call.send(message)
        await call.send(message)


async def pour(call: Call) -> None:
    async for _ in call:
        await call.send(bytes(100_000))


async def page(method: str, path: str, headers: object, body: bytes) -> Answer:
    return 200, {"content-type": "text/plain"}, body


def test_honest_calls_are_answered_whatever_else_is_sent() -> None:
    assert asyncio.run(talk(5_000)) > 100


if __name__ == "__main__":
    began, inputs, first = time.monotonic(), int(sys.argv[1]), int((*sys.argv, 0)[2])
    end = first + asyncio.run(talk(inputs, first))
    seconds = time.monotonic() - began
    print(f"{inputs} inputs of clients {first} to {end - 1}: all is well, after {seconds:.0f} s")
