"""Plain HTTP beside gRPC, for browsers and metrics: HTTP/2 on streams, HTTP/1.1 through h11."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextvars import ContextVar
from functools import lru_cache
from http import HTTPStatus
from typing import Any, Protocol
from wsgiref.handlers import format_date_time

import h11

from dengine_sm._rpc import _frames
from dengine_sm._rpc._call import Call, logger
from dengine_sm._rpc._frames import END_STREAM, ErrorCode
from dengine_sm._rpc._limits import Limits, Memory, Total
from dengine_sm._rpc._messages import RpcError, Status

Answer = tuple[int, Mapping[str, str], bytes | AsyncIterator[bytes]]
"""The status, headers and body of an HTTP response.

If a streamed body raises `ConnectionAbortedError`, the response is broken off.
"""
WebHandler = Callable[[str, str, Mapping[str, str], bytes], Awaitable[Answer]]
"""A handler of plain HTTP, which is called with `(method, path, headers, body)`.

The path comes without its query, and the names of the headers are in lower case.
"""

_LIST_HEADERS = ("if-none-match", "prefer")

client_host: ContextVar[str] = ContextVar("client_host", default="")
"""The address of the client, while a `WebHandler` answers."""
client_certificate: ContextVar[Mapping[str, Any] | None] = ContextVar("certificate", default=None)
"""The certificate that the client has shown, while a `WebHandler` answers."""
url_query: ContextVar[str] = ContextVar("url_query", default="")
"""The part of the URL after `?`, while a `WebHandler` answers."""


async def not_found(method: str, path: str, headers: Mapping[str, str], body: bytes) -> Answer:
    """Answer every plain HTTP request with 404, on a server that serves only gRPC."""
    return _text(404, "only gRPC is served here")


def _text(status: int, text: str) -> Answer:
    return status, {"content-type": "text/plain; charset=utf-8"}, text.encode() + b"\n"


def _dated(fields: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return the headers of a response that begins now, with its `Date`."""
    return [*fields.items(), ("date", _date_at(int(time.time())))]


@lru_cache(maxsize=1)
def _date_at(second: int) -> str:
    return format_date_time(second)


async def _answer(
    handler: WebHandler, method: str, path: str, headers: Mapping[str, str], body: bytes
) -> Answer:
    path, _, query = path.partition("?")
    url_query.set(query)
    try:
        status, fields, content = await handler(method, path, headers, body)
    except Exception as exc:
        logger.error("%s %s failed", method, path, exc_info=exc)
        return _text(500, f"{type(exc).__name__}: {exc}")
    # In a 304, the length would be that of the body which the client already has.
    if isinstance(content, bytes) and status != HTTPStatus.NOT_MODIFIED:
        fields = {**fields, "content-length": str(len(content))}
    return status, fields, content


class WebCall(Call):
    """A request over HTTP/2 that is not a gRPC call."""

    def data_received(self, data: bytes) -> None:
        """Keep a part of the body."""
        if self._hold(len(data)):
            self.message_received(data)

    @property
    def is_arriving(self) -> bool:
        """Whether the client has yet to finish sending the request's body."""
        return not self.is_received

    async def answer(self, handler: WebHandler) -> None:
        """Read the body, call the handler, and send what it returns."""
        client_host.set((self.peer or [""])[0])
        client_certificate.set(self.peer_certificate)
        request = self._headers
        parts = []
        size = 0
        async for part in self:
            parts.append(part)
            size += len(part)
            if size > self.connection.limits.message_bytes:
                raise RpcError(Status.RESOURCE_EXHAUSTED, "the body is too large", is_lasting=True)
            # `async for` has stopped counting the part's memory, but `parts` still holds the part.
            if not self._hold(len(part)):
                return

        if request.headers.get("content-length", str(size)) != str(size):
            self.connection.reset(self.id, ErrorCode.PROTOCOL_ERROR)
            self.connection.close_stream(self)
            return

        status, fields, body = await _answer(
            handler, request.method, request.path, request.headers, b"".join(parts)
        )
        self._begin_with(status, fields)
        if request.method == "HEAD":
            return

        if isinstance(body, bytes):
            # Do not wait until the body is sent, because waiting would keep all of it in memory.
            if not self.is_closed:
                self.connection.send(self, body)
            return

        try:
            async for part in body:
                await self.send_data(part)
        except ConnectionAbortedError as exc:
            raise RpcError(Status.ABORTED, str(exc)) from exc
        finally:
            if isinstance(body, AsyncGenerator):
                await body.aclose()

    def _begin_with(self, status: int, fields: Mapping[str, str]) -> None:
        if self.is_closed:
            return
        self._has_begun = True
        headers = [(b":status", b"%d" % status)]
        headers += [(name.lower().encode(), value.encode()) for name, value in _dated(fields)]
        self.connection.write(_frames.header_frames(self.id, _frames.header_block(headers), 0))

    def _end(self, trailers: bytes) -> None:
        """End the body; plain HTTP has no trailers."""
        self._finish(_frames.frame(_frames.DATA, END_STREAM, self.id))

    def refuse(self, error: RpcError) -> None:
        """Answer with the error's text, or reset the stream if an answer has begun."""
        if self.is_closed:
            return
        if self._has_begun:
            self.connection.reset(self.id, ErrorCode.INTERNAL_ERROR)
            self.connection.close_stream(self)
            return
        status, fields, body = _text(_status_of(error), error.message)
        self._begin_with(status, fields)
        assert isinstance(body, bytes)
        self.connection.send(self, body)
        self._end(b"")


def _status_of(error: RpcError) -> int:
    """Return the HTTP status for a request that has ended without its handler's answer."""
    match error:
        case RpcError(status=Status.RESOURCE_EXHAUSTED, is_lasting=True):
            return 413
        case RpcError(status=Status.INTERNAL):
            return 500
    return 503


def _headers_of(request: h11.Request) -> dict[str, str]:
    """Return a request's headers. Of a repeated one, the last counts, unless it is a list."""
    headers: dict[str, str] = {}
    for raw_name, raw_value in request.headers:
        name = raw_name.decode()
        value = raw_value.decode("latin-1")
        is_continued = name in _LIST_HEADERS and name in headers
        headers[name] = f"{headers[name]},{value}" if is_continued else value
    return headers


class Http1Reader(asyncio.StreamReader):
    """A reader that calls `when_left` as soon as the client leaves, even while nobody reads."""

    def __init__(self) -> None:
        super().__init__()
        self.when_left: Callable[[], None] = lambda: None

    def feed_eof(self) -> None:
        """Report that the client has closed the connection."""
        super().feed_eof()
        self.when_left()

    def set_exception(self, exc: Exception) -> None:
        """Report that the connection has broken."""
        super().set_exception(exc)
        self.when_left()


class _Server(Protocol):
    """The part of a `Server` that an HTTP/1.1 connection uses."""

    limits: Limits
    memory: Total
    web: WebHandler

    def make_room(self, sender: Http1Connection, size: int) -> None: ...


class Http1Connection:
    """Answers HTTP/1.1 requests until the client leaves or breaks the protocol."""

    unsent_bytes = stalled_s = 0

    def __init__(self, server: _Server, reader: Http1Reader, writer: asyncio.StreamWriter) -> None:
        self._server = server
        self._limits = limits = server.limits
        self._memory = Memory(limits.connection_bytes, server.memory)
        self._reader = reader
        reader.when_left = self._client_left
        self._writer = writer
        self._http = h11.Connection(h11.SERVER, max_incomplete_event_size=limits.header_bytes)
        self._is_leaving = False
        self._answering: asyncio.Task[None] | None = None

    def leave(self) -> None:
        """Close the connection after the current answer, or now if it is idle."""
        self._is_leaving = True
        if self._http.our_state is h11.IDLE:
            self._writer.close()

    def abort(self) -> None:
        """Close the connection at once."""
        self._writer.transport.abort()

    cancel = abort

    def tick(self) -> None:
        """Check the connection; the server calls this once a second.

        The connection is aborted if the client has read none of its answer for `Limits.idle_s`. If
        the client has left, its running handler is cancelled.
        """
        before = self.unsent_bytes
        self._count_unsent()
        self.stalled_s = self.stalled_s + 1 if before == self.unsent_bytes > 0 else 0
        if self.stalled_s > self._limits.idle_s:
            self.abort()

        has_left = self._reader.at_eof() or self._reader.exception() is not None
        if has_left:  # the client may have left before the handler began
            self._client_left()

    def _client_left(self) -> None:
        if self._answering is not None:
            self._answering.cancel()
            self._answering = None  # a second cancellation would interrupt the handler's cleanup

    async def serve(self) -> None:
        """Read requests and answer them, one after the other."""
        client_host.set((self._writer.get_extra_info("peername") or [""])[0])
        client_certificate.set(self._writer.get_extra_info("peercert"))
        with contextlib.suppress(ConnectionError, TimeoutError):
            try:
                while self._http.our_state is h11.IDLE and not self._is_leaving:
                    async with asyncio.timeout(self._limits.idle_s):
                        request = await self._read()
                    if request is None:
                        break

                    with self._while_connected():
                        answer = await _answer(self._server.web, *request)

                    await self._send(request[0], answer)
                    del answer  # an answer can be large, and the connection may idle for long
                    self._memory.release(self._memory.held)
                    if self._http.our_state is self._http.their_state is h11.DONE:
                        self._http.start_next_cycle()
            except h11.RemoteProtocolError as exc:
                if self._http.our_state in {h11.IDLE, h11.SEND_RESPONSE}:
                    await self._send("", _text(exc.error_status_hint, str(exc)))
            finally:
                self._memory.release(self._memory.held)
                self._writer.close()
                await self._writer.wait_closed()  # the transport first sends its buffer

    async def _read(self) -> tuple[str, str, dict[str, str], bytes] | None:
        """Read a request's method, path, headers and body; return None if the client has left."""
        request = None
        parts = []

        while True:
            event = self._http.next_event()
            if event is h11.NEED_DATA:
                if self._http.they_are_waiting_for_100_continue:
                    self._write(h11.InformationalResponse(status_code=100, headers=[]))
                self._http.receive_data(await self._reader.read(1 << 16))
            elif isinstance(event, h11.Request):
                request = event
            elif isinstance(event, h11.Data):
                parts.append(bytes(event.data))
                if self._memory.held + len(event.data) > self._limits.message_bytes:
                    raise h11.RemoteProtocolError("the body is too large", 413)
                if not self._memory.hold(len(event.data)):
                    raise h11.RemoteProtocolError("too many requests; try again later", 503)
            elif request is not None and isinstance(event, h11.EndOfMessage):
                headers = _headers_of(request)
                return request.method.decode(), request.target.decode(), headers, b"".join(parts)
            else:
                return None

    async def _send(self, method: str, answer: Answer) -> None:
        status, headers, body = answer
        reason = HTTPStatus(status).phrase.encode()
        self._write(h11.Response(status_code=status, headers=_dated(headers), reason=reason))
        if method != "HEAD":
            if isinstance(body, bytes):
                await self._send_data(body)
            else:
                await self._stream(body)
        self._write(h11.EndOfMessage())
        await self._writer.drain()

    @contextlib.contextmanager
    def _while_connected(self) -> Iterator[None]:
        """Cancel what runs in this context when the client leaves."""
        self._answering = asyncio.current_task()
        try:
            yield
        except asyncio.CancelledError as exc:
            raise ConnectionAbortedError("the client has left") from exc
        finally:
            self._answering = None

    async def _stream(self, body: AsyncIterator[bytes]) -> None:
        try:
            with self._while_connected():
                async for part in body:
                    await self._send_data(part)
        finally:
            if isinstance(body, AsyncGenerator):
                await body.aclose()

    async def _send_data(self, data: bytes) -> None:
        """Send a part of the body, and wait until the transport's buffer has room again."""
        self._server.make_room(self, len(data))
        self._write(h11.Data(data=data))
        self._count_unsent()
        await self._writer.drain()
        self._count_unsent()

    def _count_unsent(self) -> None:
        unsent = self._writer.transport.get_write_buffer_size()
        self._server.memory.unsent += unsent - self.unsent_bytes
        self.unsent_bytes = unsent

    def _write(self, event: h11.Event) -> None:
        if self._writer.is_closing():
            raise ConnectionAbortedError("the connection was closed here")
        self._writer.write(self._http.send(event) or b"")
