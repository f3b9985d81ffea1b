"""A gRPC server.

An answer is *oversized* if it is larger than a quarter of `Limits.output_bytes`. The server exempts
one oversized answer at a time from that limit.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
import time
from collections.abc import Callable, Mapping
from typing import Self

import attrs

from dengine_sm._base.concurrency.ticks import until_tick
from dengine_sm._rpc._call import Call, Handler, Request, StreamHandler, parse_request
from dengine_sm._rpc._connection import Connection
from dengine_sm._rpc._frames import PREFACE, ErrorCode, FrameError
from dengine_sm._rpc._limits import Limits, Total
from dengine_sm._rpc._listener import Listener
from dengine_sm._rpc._messages import RpcError, Status
from dengine_sm._rpc._stream import Stream
from dengine_sm._rpc._unix import path_in
from dengine_sm._rpc._web import Http1Connection, Http1Reader, WebCall, WebHandler, not_found

_SLOWEST_BYTES_PER_S = 4 << 20
"""The lowest rate at which a client may read an oversized answer while other calls wait."""


@attrs.frozen
class _Oversized:
    """An answer that is being sent, and is larger than a quarter of `Limits.output_bytes`."""

    sender: ServerConnection | Http1Connection
    rest: Stream | Http1Connection
    size: int
    deadline: float

    @property
    def unsent_bytes(self) -> int:
        rest = self.rest
        return len(rest.unsent) if isinstance(rest, Stream) else min(self.size, rest.unsent_bytes)


class ServerConnection(Connection[Request]):
    """A client's connection."""

    def __init__(self, server: Server) -> None:
        super().__init__(server.limits, server.memory, parse_request)
        self._server = server

    def headers_received(self, stream_id: int, headers: Request, ended: bool) -> None:
        """Start a call if the headers open a new stream; else treat them as a call's trailers."""
        if stream_id <= self.last_stream:
            self._trailers_received(stream_id, headers, ended)
            return

        if self.is_draining:
            return  # our GOAWAY has told the client that new streams are ignored
        if not stream_id & 1:
            raise FrameError(ErrorCode.PROTOCOL_ERROR, "clients open odd streams")

        self.last_stream = stream_id
        if not headers.method:
            raise FrameError(ErrorCode.PROTOCOL_ERROR, "a request without a method", stream_id)

        # Cancelled calls count until their handlers have ended.
        max_streams = self.limits.streams
        if len(self.streams) >= max_streams or len(self.running) >= max_streams:
            self.annoyed()
            raise FrameError(ErrorCode.REFUSED_STREAM, "too many calls", stream_id)

        server = self._server
        call = (Call if headers.is_grpc else WebCall)(self, stream_id, headers)
        self.streams[stream_id] = call
        call.is_received = ended
        if type(call) is WebCall:
            call.run(call.answer(server.web))
        else:
            if (path := headers.path) not in server.unary and path not in server.streaming:
                server.on_unknown()
            call.start(server.unary.get(path), server.streaming.get(path))
            if ended and not call.is_closed:
                call.end_received()

    def _trailers_received(self, stream_id: int, trailers: Request, ended: bool) -> None:
        call = self.streams.get(stream_id)
        if call is None and stream_id in self.cut_off:
            return
        if call is None or call.is_received:
            raise FrameError(ErrorCode.STREAM_CLOSED, "headers after the end")
        if trailers.method or not ended:
            raise FrameError(ErrorCode.PROTOCOL_ERROR, "malformed trailers", stream_id)
        call.is_received = True
        call.end_received()

    def send(self, stream: Stream, data: bytes) -> None:
        """Send a stream's data, after letting the server enforce its limit on unread output."""
        self._server.make_room(self, len(data), stream)
        super().send(stream, data)

    @property
    def backlog_bytes(self) -> int:
        """The unsent bytes, without those of the server's one oversized answer."""
        return self._server.backlog_bytes(self)

    def cancel(self) -> None:
        """End all calls of the connection with UNAVAILABLE, because the server stops."""
        for stream in list(self.streams.values()):
            assert isinstance(stream, Call)
            stream.refuse(RpcError(Status.UNAVAILABLE, "the server stops"))

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the connection's calls, and remove the connection from the server."""
        super().connection_lost(exc)
        self._server.forget(self)


class Server:
    """Serves gRPC on one address, as an async context manager.

    Args:
        unary: handlers of calls with one request and one answer, by `/package.Service/Method`.
        streaming: handlers of the other calls.
        address: `HOST:PORT`; port 0 takes any free one. Or `unix:/PATH` of a new socket file.
        on_unknown: called when a call has no handler. It may add the handler to `unary` or
            `streaming`; otherwise the call is refused.
        web: answers HTTP requests that are not gRPC, on the same port.
        ssl_context: enables TLS. The server sets the context's ALPN protocols.
        limits: what clients may use.
    """

    def __init__(
        self,
        unary: Mapping[str, Handler],
        streaming: Mapping[str, StreamHandler] | None = None,
        *,
        address: str = "127.0.0.1:0",
        on_unknown: Callable[[], object] = lambda: None,
        web: WebHandler = not_found,
        ssl_context: ssl.SSLContext | None = None,
        limits: Limits | None = None,
    ) -> None:
        self.unary = unary
        self.streaming = streaming or {}
        self.on_unknown = on_unknown
        self.web = web
        self.address = address
        """The server's address. Once the server listens, `HOST:PORT` has the real port."""
        self.limits = limits or Limits()
        self.memory = Total(self.limits.total_bytes)
        self.connections: set[ServerConnection | Http1Connection | _Door] = set()
        self._ssl_context = ssl_context
        self._listener: Listener | None = None
        self._oversized: _Oversized | None = None
        self._ticking: asyncio.TimerHandle | None = None
        self._one_closed = asyncio.Event()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.stop()

    async def start(self) -> None:
        """Listen.

        Raises:
            OSError: the address does not belong to this host, or is in use.
        """
        host, _, port = self.address.rpartition(":")
        if self._ssl_context is not None:
            self._ssl_context.set_alpn_protocols(["h2", "http/1.1"])
        listener = Listener(self.new_protocol, self._ssl_context, self.limits.handshake_s)
        if path := path_in(self.address):
            listener.listen_unix(path)
        else:
            self.address = f"{host}:{await listener.listen(host.strip('[]'), int(port))}"
        self.start_on(listener)

    def start_on(self, listener: Listener) -> None:
        """Serve on a listener whose protocols come from `new_protocol`; `stop` closes it."""
        self._listener = listener
        self._tick()

    def new_protocol(self) -> asyncio.Protocol:
        """Return the protocol of a new connection."""
        return _Door(self)

    async def stop(self, grace_s: float = 5.0) -> None:
        """Refuse new calls, let those under way finish, then cancel them; may be repeated."""
        if self._listener is None or self._ticking is None:
            return

        self._listener.close()
        self._listener = None
        for connection in list(self.connections):
            connection.leave()

        await self._empty_within(grace_s)
        for connection in list(self.connections):
            connection.cancel()

        await self._empty_within(1.0)
        for connection in list(self.connections):
            connection.abort()

        self._ticking.cancel()

    async def _empty_within(self, seconds: float) -> None:
        """Wait until all connections are closed, but at most for `seconds`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while self.connections:
                    self._one_closed.clear()
                    await self._one_closed.wait()

    def _tick(self) -> None:
        self._ticking = asyncio.get_running_loop().call_later(until_tick(1.0), self._tick)
        self.memory.offer()
        for connection in list(self.connections):
            connection.tick()

        stalled_connections = [
            connection
            for connection in self.connections
            if connection.stalled_s > self.limits.unread_s
        ]
        if (
            sum(connection.unsent_bytes for connection in stalled_connections)
            > self.limits.output_bytes // 4
        ):
            max(stalled_connections, key=lambda connection: connection.unsent_bytes).abort()

    def make_room(
        self, sender: ServerConnection | Http1Connection, size: int, stream: Stream | None = None
    ) -> None:
        """Abort the connection with the most unread output, if the total is over the limit.

        `sender` calls this before it sends `size` bytes. One oversized answer at a time does not
        count against the limit, because it could otherwise never be delivered.
        """
        unsent = self.memory.unsent
        limit = self.limits.output_bytes
        if unsent > limit and unsent - self._oversized_bytes() > limit:
            max(self.connections, key=self.backlog_bytes).abort()

        if size > limit // 4:
            rest = sender if isinstance(sender, Http1Connection) else stream
            current_answer = self._present_oversized()
            if rest is not None and (current_answer is None or size > current_answer.size):
                allowed_s = self.limits.unread_s + size / _SLOWEST_BYTES_PER_S
                self._oversized = _Oversized(sender, rest, size, time.monotonic() + allowed_s)

    def _present_oversized(self) -> _Oversized | None:
        """Return the oversized answer that is being sent, or None.

        An answer counts until its last byte is sent, because its unsent rest keeps it in memory.
        """
        oversized = self._oversized
        if oversized is not None and not (
            oversized.sender in self.connections and oversized.unsent_bytes
        ):
            self._oversized = None
        return self._oversized

    def _oversized_bytes(self) -> int:
        oversized = self._present_oversized()
        return 0 if oversized is None else oversized.unsent_bytes

    def backlog_bytes(self, connection: ServerConnection | Http1Connection | _Door) -> int:
        """Return the unsent bytes of a connection, without those of the oversized answer."""
        is_sender = self._oversized is not None and self._oversized.sender is connection
        return connection.unsent_bytes - (self._oversized_bytes() if is_sender else 0)

    async def wait_for_room(self) -> None:
        """Wait until the server can send another very large answer; it sends one at a time.

        Very large means more than a quarter of `Limits.output_bytes`. A client that reads such an
        answer too slowly is disconnected.
        """
        while True:
            # Sleep before looking, so that an answer that a handler has just returned is seen.
            await asyncio.sleep(0.05)
            oversized = self._present_oversized()
            if oversized is None:
                return
            if (
                oversized.sender.stalled_s > self.limits.unread_s
                or time.monotonic() > oversized.deadline
            ):
                oversized.sender.abort()

    def forget(self, connection: ServerConnection | Http1Connection | _Door) -> None:
        """Remove a connection from `connections`, and wake `stop` if it waits for them to close."""
        self.connections.discard(connection)
        self._one_closed.set()

    async def serve_http1(self, reader: Http1Reader, writer: asyncio.StreamWriter) -> None:
        """Serve a connection that does not speak HTTP/2."""
        connection = Http1Connection(self, reader, writer)
        self.connections.add(connection)
        try:
            await connection.serve()
        finally:
            self.memory.unsent -= connection.unsent_bytes
            self.forget(connection)


class _Door(asyncio.Protocol):
    """A new connection, until its first bytes tell which protocol it speaks."""

    _transport: asyncio.Transport
    unsent_bytes = stalled_s = 0

    def __init__(self, server: Server) -> None:
        self._server = server
        self._data = b""
        self._age_s = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register the connection, and abort it if the server has too many already."""
        self._transport = transport  # type: ignore[assignment]  # asyncio's own signature
        if len(self._server.connections) >= self._server.limits.connections:
            self._transport.abort()
        self._server.connections.add(self)

    def data_received(self, data: bytes) -> None:
        """Pass the connection to HTTP/2 or HTTP/1.1, once its first bytes tell which it speaks."""
        self._data += data
        protocol: asyncio.Protocol
        if not self._data.startswith(PREFACE[: len(self._data)]):
            reader = Http1Reader()
            protocol = asyncio.StreamReaderProtocol(
                reader, lambda _, writer: self._server.serve_http1(reader, writer)
            )
        elif len(self._data) >= len(PREFACE):
            protocol = ServerConnection(self._server)
            self._server.connections.add(protocol)
            self._data = self._data[len(PREFACE) :]
        else:
            return

        self._server.forget(self)
        self._transport.set_protocol(protocol)
        protocol.connection_made(self._transport)
        protocol.data_received(self._data)

    def connection_lost(self, exc: Exception | None) -> None:
        """Remove the connection from the server's connections."""
        self._server.forget(self)

    def tick(self) -> None:
        """Run once a second, and abort the connection if its first bytes take too long."""
        self._age_s += 1
        if self._age_s > self._server.limits.handshake_s:
            self.abort()

    def abort(self) -> None:
        """Close the connection at once."""
        self._transport.abort()

    leave = cancel = abort
