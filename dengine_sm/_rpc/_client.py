"""A gRPC client.

A *tick* is a connection's check of its timeouts, which runs once a second. An idle connection
*naps*: it skips its ticks for `_NAP_S` seconds.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import ssl
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Self
from urllib.parse import unquote
from weakref import WeakSet

import attrs

from dengine_sm._rpc import _frames, _unix
from dengine_sm._rpc._connection import Connection
from dengine_sm._rpc._dialling import dial, expects_tls
from dengine_sm._rpc._frames import END_STREAM, MAX_FRAME, ErrorCode, FrameError
from dengine_sm._rpc._limits import Limits, Total
from dengine_sm._rpc._messages import (
    LASTING_TRAILER,
    PREFIX,
    RpcError,
    Status,
    encode_timeout,
    pack,
)
from dengine_sm._rpc._stream import Stream


class NotSentError(RpcError):
    """The server has certainly not seen the request: sending it again is safe."""


@attrs.frozen
class Response:
    """A response's headers or trailers."""

    http_status: str
    status: Status | None
    """The gRPC status with which the call ends, or None in headers that do not end the call."""
    message: str
    is_lasting: bool = False


_STATUSES = {b"%d" % status: status for status in Status}
_OF_HTTP = {
    "400": Status.INTERNAL,
    "401": Status.UNAUTHENTICATED,
    "403": Status.PERMISSION_DENIED,
    "404": Status.UNIMPLEMENTED,
    "413": Status.INVALID_ARGUMENT,  # gRPC says UNKNOWN, after which a session would retry
    **dict.fromkeys(("429", "502", "503", "504"), Status.UNAVAILABLE),
}
"""The gRPC status for each HTTP status with which a proxy answers; any other gives UNKNOWN.

Source: gRPC's http-grpc-status-mapping.md.
"""
_SILENT_TICKS = 2
"""The number of ticks without input after which the server counts as silent.

One tick would be too few, because it could come just after the last input.
"""
_NAP_S = 10
"""The seconds for which an idle connection skips its ticks, since each tick wakes the process."""
_LAST_STREAM = (1 << 31) - 1
"""The highest stream id of HTTP/2. A connection cannot use an id twice."""
_TLS_DOUBT = "do both sides use TLS, and does the server accept your certificate?"
_NOT_HTTP2 = f"the answer is not HTTP/2; {_TLS_DOUBT}"
_HUNG_UP = "closed before the server answered; it may be starting or stopping"


def parse_response(headers: Sequence[tuple[bytes, bytes]]) -> Response:
    """Read the HTTP status and the gRPC status from a response's headers or trailers."""
    fields = dict(headers)
    status = fields.get(b"grpc-status")
    return Response(
        http_status=fields.get(b":status", b"200").decode("latin-1"),
        status=None if status is None else _STATUSES.get(status, Status.UNKNOWN),
        message=unquote(fields.get(b"grpc-message", b"").decode("latin-1")),
        is_lasting=LASTING_TRAILER in fields,
    )


def _is_tls_refusal(error: Exception | None) -> bool:
    """Tell whether either side has refused the other's certificate, or the server has no TLS."""
    signs = "CERTIFICATE", "UNKNOWN_CA", "WRONG_VERSION_NUMBER"
    return isinstance(error, ssl.SSLError) and any(sign in str(error) for sign in signs)


class ClientCall(Stream):
    """A client's call that is under way.

    Send with `await call.send(message)` and `call.end()`, and read with `async for`.
    """

    connection: ClientConnection
    ends_when_sent = False
    _is_ended = False  # whether this client has ended its side of the call

    async def send(self, message: bytes) -> None:
        """Send a message; returns when the server has room for it.

        Raises:
            RpcError: the call has ended.
        """
        await self.send_data(pack(message))

    def end(self) -> None:
        """Tell the server that no more messages follow."""
        if not (self._is_ended or self.is_closed):
            self._is_ended = True
            self.connection.finish(self, _frames.frame(_frames.DATA, END_STREAM, self.id))

    async def only(self) -> bytes:
        """Wait for the end of a call that answers with one message, and return the message."""
        answer = None
        async for message in self:
            answer = message
        if answer is None:
            raise RpcError(Status.INTERNAL, "expected an answer, received none")
        return answer

    def cancel(self) -> None:
        """Stop the call, if it has not ended."""
        if not self.is_closed:
            self.connection.reset(self.id, ErrorCode.CANCEL)
            self.refuse(RpcError(Status.CANCELLED, "cancelled by the client"))

    # The connection calls the following methods.

    def headers_received(self, headers: Response, ended: bool) -> None:
        """End the call if the headers are its trailers or report an HTTP error."""
        if headers.status is not None:
            if headers.status:
                self.error = RpcError(
                    headers.status, headers.message, is_lasting=headers.is_lasting
                )
        elif ended or not headers.http_status.startswith(("200", "1")):  # 1xx precede a response
            text = f"HTTP status {headers.http_status} and no gRPC status"
            # A rate limit refuses before forwarding; a 5xx may come after the server has acted.
            error_class = NotSentError if headers.http_status == "429" else RpcError
            self.error = error_class(_OF_HTTP.get(headers.http_status, Status.UNKNOWN), text)
        else:
            return

        self.is_received = True
        if not self._is_ended:
            self.connection.reset(self.id, ErrorCode.CANCEL)
        self.connection.close_stream(self)

    def refuse(self, error: RpcError) -> None:
        """End the call with an error that this client has found, not one from the server."""
        self.error = error
        self.connection.close_stream(self)

    def closed(self, reason: FrameError | None) -> None:
        """Store why the stream broke as the call's error, and free the memory of its answers."""
        if reason is not None:
            error_class = NotSentError if reason.code == ErrorCode.REFUSED_STREAM else RpcError
            self.error = error_class(Status.UNAVAILABLE, str(reason))
        super().closed(reason)


class ClientConnection(Connection[Response]):
    """A connection to a server."""

    preface = _frames.PREFACE
    _is_malformed = False  # whether the server has sent something that is no valid frame
    has_tls = False  # whether a handshake has completed
    is_spent = False  # whether the connection has used its last stream id
    _loss: Exception | None = None  # the error with which the connection has ended

    def __init__(self, limits: Limits, total: Total, address: str) -> None:
        super().__init__(limits, total, parse_response)
        self._address = address
        self._allowed = 100  # until the server says how many streams it takes
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._nap: asyncio.TimerHandle | None = None
        self._asking: asyncio.Task[bool] | None = None  # finds out whether the server expects TLS
        self._has_reacted = asyncio.Event()  # the server has sent its settings, or has hung up

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the preface and the settings, and start the ticks."""
        super().connection_made(transport)
        self.has_tls = self.about("ssl_object") is not None
        self.loop.call_later(1.0, self.tick)

    def abort_after_handshake(self) -> None:
        """Abort the connection of a cancelled attempt to connect, if its TLS handshake is done.

        Otherwise the event loop would wait for the server's part of the TLS shutdown, and uvloop
        cannot close during that wait.
        """
        if self.has_tls:
            self.abort()

    async def until_answered(self) -> None:
        """Wait for the server's settings, or for a refusal that `require_open` will explain.

        Raises:
            ConnectionError: the server has only hung up, as a proxy does whose server is down.
        """
        await self._has_reacted.wait()

        has_answered = self.is_greeted or self._is_malformed or self.has_tls
        if not (has_answered or await expects_tls(self._address)):
            raise ConnectionError(_HUNG_UP)

    def peer_greets(self) -> None:
        """End `until_answered`."""
        self._has_reacted.set()

    async def require_open(self) -> None:
        """Raise an `OSError` with the cause if a new connection has ended before its first call.

        A connection can end that early while `dial` still chooses among the addresses of a host
        name. `connection_lost` then has no call to give the cause to.
        """
        if not self.is_closing:
            return

        self.abort()
        if self._loss is not None and _is_tls_refusal(self._loss):
            raise self._loss

        if not self.is_greeted:
            if self._is_malformed:
                raise ConnectionError(_NOT_HTTP2)
            if self.has_tls or await expects_tls(self._address):
                raise ConnectionError(f"closed; {_TLS_DOUBT}")
        raise ConnectionError(_HUNG_UP)

    def tick(self) -> None:
        """Check the connection's timeouts, and schedule the next tick, later if it is idle."""
        if not self._transport.is_closing():
            super().tick()
            is_idle = not (self.streams or self.is_draining or self.is_closing or self.unsent_bytes)
            if is_idle and _SILENT_TICKS <= self.silent_s < self.limits.idle_s - _NAP_S:
                self._nap = self.loop.call_later(_NAP_S, self._end_nap)
            else:
                self.loop.call_later(1.0, self.tick)

    def _end_nap(self) -> None:
        self._nap = None
        if self.silent_s:  # no input has come meanwhile
            self.silent_s += _NAP_S - 1
        self.tick()

    async def open(self, headers: bytes, message: bytes | None) -> ClientCall:
        """Start a call with the encoded `headers`, and wait first if all streams are in use.

        A `message` is sent as the call's whole request. With None, the caller sends the messages.
        """
        if self._nap is not None:
            self._nap.cancel()
            self._nap = None
            self.loop.call_later(1.0, self.tick)

        while len(self.streams) >= self._allowed and not self.is_draining:
            waiter = self.loop.create_future()
            self._waiting.append(waiter)
            try:
                await waiter
            except asyncio.CancelledError:
                self._wake_next()
                raise

        if self.is_draining or self.is_closing:
            raise NotSentError(Status.UNAVAILABLE, "the connection is closing")

        self.last_stream = stream_id = self.last_stream + 2 if self.last_stream else 1
        if stream_id == _LAST_STREAM:
            self._retire()

        call = self.streams[stream_id] = ClientCall(self, stream_id)
        header_frames = _frames.header_frames(stream_id, headers, 0)
        if message is None:
            self.write(header_frames)
            return call

        message_bytes = len(message)
        size = PREFIX.size + message_bytes
        call._is_ended = True
        if size <= min(MAX_FRAME, self.window, self.peer_window) and not self.is_paused:
            self.window -= size
            data = pack(message)
            self.write(header_frames + _frames.frame(_frames.DATA, END_STREAM, stream_id, data))
        else:
            # The prefix is sent separately, because joining it to a large message would copy that.
            self.write(header_frames)
            self.send(call, PREFIX.pack(False, message_bytes))
            self.send(call, message)
            self.finish(call, _frames.frame(_frames.DATA, END_STREAM, stream_id))

        return call

    def _retire(self) -> None:
        """Leave later calls to a new connection, and close when the calls under way have ended.

        The server gets no GOAWAY, which it could take as a reason to end a long stream.
        """
        self.is_spent = True
        self.is_draining = True
        self._wake_all()

    def headers_received(self, stream_id: int, headers: Response, ended: bool) -> None:
        """Pass headers to their call."""
        call = self.streams.get(stream_id)
        if isinstance(call, ClientCall):
            call.headers_received(headers, ended)
        elif stream_id > self.last_stream or not stream_id & 1:
            raise FrameError(ErrorCode.PROTOCOL_ERROR, f"stream {stream_id} was not opened")

    def peer_allows(self, streams: int) -> None:
        """Note how many streams the server accepts, and wake the calls that wait for one."""
        self._allowed = streams
        self._wake_all()

    def peer_leaves(self, last_stream: int) -> None:
        """Handle GOAWAY: fail the calls that the server will ignore, with a `NotSentError`."""
        self.is_draining = True
        for stream in list(self.streams.values()):
            if stream.id > last_stream:
                error = FrameError(ErrorCode.REFUSED_STREAM, "the server is leaving", stream.id)
                self.close_stream(stream, error)
        self._shut_if_done()

    def close_stream(self, stream: Stream, reason: FrameError | None = None) -> None:
        """Close a stream, and wake the next call that waits for a free stream."""
        super().close_stream(stream, reason)
        self._wake_next()

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail all calls. If the server has never answered, find out whether TLS is the cause."""
        self._loss = exc
        self._has_reacted.set()
        was_draining = self.is_draining
        self.is_draining = True

        if self.is_greeted or was_draining:
            self._end_calls(exc)
        elif self._is_malformed:
            self._end_calls(ConnectionError(_NOT_HTTP2))
        elif self.has_tls:
            text = f"{exc or 'closed'}; {_TLS_DOUBT}"
            if _is_tls_refusal(exc):  # with TLS 1.3, a refusal comes after the client's handshake
                for call in [*self.streams.values()]:
                    call.refuse(NotSentError(Status.UNAVAILABLE, text, is_lasting=True))
            self._end_calls(ConnectionError(text))
        elif self.streams:
            # A server that expects TLS hangs up without sending anything. So does a proxy, such as
            # Docker's for a published port, while its server is starting. To give the calls the
            # right error, try a TLS handshake on a new connection.
            self.is_closing = True
            self._asking = self.loop.create_task(expects_tls(self._address))
            self._asking.add_done_callback(self._end_unanswered_calls)
        else:
            self._end_calls(exc)

    def abort(self) -> None:
        """Close the connection at once, and stop checking whether the server expects TLS."""
        super().abort()
        if self._asking is not None:
            self._asking.cancel()

    @property
    def is_asking_about_tls(self) -> bool:
        """Whether the server has hung up, and a check whether it expects TLS is still running.

        The calls have failed by then. They only wait for that check to choose their error's text.
        """
        return self._asking is not None and not self._asking.done()

    def _end_unanswered_calls(self, asking: asyncio.Task[bool]) -> None:
        is_tls = not (asking.cancelled() or asking.exception()) and asking.result()
        self._end_calls(ConnectionError(f"closed; {_TLS_DOUBT}" if is_tls else _HUNG_UP))

    def _end_calls(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._wake_all()

    def _fail(self, error: FrameError) -> None:
        self._is_malformed = True
        self._has_reacted.set()
        super()._fail(error)

    def _wake_all(self) -> None:
        while self._waiting:
            self._wake_next()

    def _wake_next(self) -> None:
        while self._waiting:
            waiter = self._waiting.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return


class Channel:
    """Calls a server over one connection, which is opened on demand and reopened after a failure.

    If a call times out or is cancelled while the server is silent, later calls use a new
    connection: TCP needs minutes to notice that a NAT has dropped the old one. Later calls also use
    a new connection when the old one has used all its stream ids. The calls under way go on in both
    cases.

    Args:
        address: `HOST:PORT`, or `unix:/PATH`.
        ssl_context: enables TLS. A function is called for each new connection, so that it can
            supply a renewed certificate. The channel sets the context's ALPN protocols.
        limits: what the server may send.
    """

    def __init__(
        self,
        address: str,
        ssl_context: ssl.SSLContext | Callable[[], ssl.SSLContext] | None = None,
        limits: Limits | None = None,
    ) -> None:
        self.address = address
        self._authority = "localhost" if _unix.path_in(address) else address
        self._ssl_context = ssl_context
        self._limits = limits or Limits()
        self._memory = Total(self._limits.total_bytes)
        self._connection: ClientConnection | None = None
        self._connections: WeakSet[ClientConnection] = WeakSet()
        """The current connection, and earlier connections that still carry calls."""
        self._spent_earlier = 0
        self._connecting = asyncio.Lock()
        self._is_closed = False
        if ssl_context is not None and not callable(ssl_context):
            ssl_context.set_alpn_protocols(["h2"])

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connection. Calls under way fail, and so do later calls."""
        self._is_closed = True
        if self._connection is not None:
            self.disconnect()
            await asyncio.sleep(0)  # the event loop closes the socket in its next turn

    @property
    def is_connected(self) -> bool:
        """Whether the next call would use an existing connection."""
        return self._connection is not None and not self._connection.is_draining

    @property
    def spent_connections(self) -> int:
        """How many connections have used all their stream ids."""
        spent = self._spent_earlier
        if self._connection is not None and self._connection.is_spent:
            spent += 1
        return spent

    def disconnect(self) -> None:
        """Fail the calls under way; the next call connects again."""
        for connection in self._connections:
            connection.leave()
            connection.abort()

    async def call(
        self,
        path: str,
        request: bytes,
        timeout: float | None = None,  # noqa: ASYNC109  # the server is told, too
        metadata: Mapping[str, str] | None = None,
    ) -> bytes:
        """Send one message and return the answer.

        Raises:
            NotSentError: the server has not seen the request.
            RpcError: the server has refused the request, or it is unknown whether the request was
                carried out.
        """
        async with self._limited(timeout) as started:
            headers = self._headers(path, timeout, metadata)
            while True:
                connection = await self._connect()
                try:
                    started.append(await connection.open(headers, request))
                    return await started[-1].only()
                except NotSentError:
                    if len(started) > 1 or not connection.is_draining:
                        raise
                except asyncio.CancelledError:  # also how a timeout arrives
                    if connection.silent_s >= _SILENT_TICKS:
                        # New calls get a new connection. The calls under way keep waiting on this
                        # one, because the server may only be slow.
                        connection.leave()
                    raise

    @contextlib.asynccontextmanager
    async def stream(
        self,
        path: str,
        timeout: float | None = None,  # noqa: ASYNC109  # the server is told, too
        metadata: Mapping[str, str] | None = None,
    ) -> AsyncIterator[ClientCall]:
        """Start a call with any number of messages; leaving the context cancels it.

        Raises:
            NotSentError: the server has not seen the call.
            RpcError: the server has refused the call, or the connection broke.
        """
        async with self._limited(timeout) as started:
            started.append(await self.open(path, timeout, metadata))
            yield started[0]

    async def open(
        self, path: str, seconds: float | None, metadata: Mapping[str, str] | None
    ) -> ClientCall:
        """Start a streaming call and return it. Unlike with `stream`, the caller must cancel it.

        `seconds` is sent to the server as the call's time limit, but is not enforced here.
        """
        headers = self._headers(path, seconds, metadata)
        while True:
            connection = await self._connect()
            try:
                return await connection.open(headers, None)
            except NotSentError:
                if not connection.is_spent:
                    raise

    @contextlib.asynccontextmanager
    async def _limited(self, seconds: float | None) -> AsyncIterator[list[ClientCall]]:
        """Limit a block to `seconds`, and turn its timeout into an `RpcError`.

        The block appends each call that it starts to the yielded list. Those calls are cancelled
        when the block ends.
        """
        started: list[ClientCall] = []
        try:
            async with asyncio.timeout(seconds) as timer:
                yield started
        except TimeoutError:
            if not timer.expired():
                raise

            connection = started[-1].connection if started else None
            if isinstance(connection, ClientConnection) and connection.is_asking_about_tls:
                raise RpcError(Status.UNAVAILABLE, f"connection lost: {_HUNG_UP}") from None

            text = f"no answer of {self.address} within {seconds:.3g} s"
            error_class = RpcError if started else NotSentError
            raise error_class(Status.DEADLINE_EXCEEDED, text) from None
        finally:
            for call in started:
                call.cancel()

    def _headers(
        self, path: str, seconds: float | None, metadata: Mapping[str, str] | None
    ) -> bytes:
        headers = _headers(self._ssl_context is not None, self._authority, path, seconds)
        return headers + _encoded(metadata) if metadata else headers

    async def _connect(self) -> ClientConnection:
        """Return the current connection, or connect again if there is none or it is closing."""
        connection = self._connection
        if connection is not None and not connection.is_draining:
            return connection

        try:
            # The timeout includes the wait for another call's attempt to connect, so that queued
            # calls fail together and not one timeout after another.
            async with asyncio.timeout(self._limits.handshake_s), self._connecting:
                if self._connection is connection:  # otherwise another call was faster
                    self._connection = await self._new_connection()
                    if connection is not None and connection.is_spent:
                        self._spent_earlier += 1
                if self._is_closed:
                    await self.close()
        except OSError as exc:
            default_cause = "it takes too long" if isinstance(exc, TimeoutError) else _HUNG_UP
            text = f"cannot connect to {self.address!r}: {str(exc) or default_cause}"
            raise NotSentError(Status.UNAVAILABLE, text, is_lasting=_is_tls_refusal(exc)) from exc

        if self._is_closed:
            raise NotSentError(Status.UNAVAILABLE, f"the channel to {self.address!r} is closed")

        assert self._connection is not None
        return self._connection

    async def _new_connection(self) -> ClientConnection:
        context = self._ssl_context
        if callable(context):
            context = context()
            context.set_alpn_protocols(["h2"])

        protocol = functools.partial(ClientConnection, self._limits, self._memory, self.address)
        _, connection = await dial(
            self.address,
            protocol,
            context,
            ClientConnection.until_answered,
            ClientConnection.abort_after_handshake,
        )
        self._connections.add(connection)

        await connection.require_open()
        return connection


@functools.lru_cache(1000)
def _headers(is_secure: bool, authority: str, path: str, seconds: float | None) -> bytes:
    """Encode a request's headers. Equal calls get equal bytes, which a server decodes only once."""
    fields = {
        ":path": path, ":authority": authority, "te": "trailers", "content-type": "application/grpc"
    }  # fmt: skip
    if seconds is not None:
        fields["grpc-timeout"] = encode_timeout(seconds)
    return (b"\x83\x87" if is_secure else b"\x83\x86") + _encoded(fields)  # POST, and the scheme


def _encoded(headers: Mapping[str, str]) -> bytes:
    return _frames.header_block((name.encode(), text.encode()) for name, text in headers.items())
