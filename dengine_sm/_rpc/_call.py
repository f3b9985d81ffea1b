"""The server's side of a gRPC call: its headers, its handler and its answer."""

from __future__ import annotations

import asyncio
import logging
import struct
import sys
from collections.abc import Awaitable, Callable, Generator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import attrs

from dengine_sm._rpc import _frames
from dengine_sm._rpc._connection import Connection
from dengine_sm._rpc._frames import END_HEADERS, END_STREAM, MAX_FRAME, FrameError
from dengine_sm._rpc._messages import (
    LASTING_TRAILER,
    PREFIX,
    RpcError,
    Status,
    decode_timeout,
    encode_message,
    pack,
)
from dengine_sm._rpc._stream import Stream


class Later:
    """A handler's answer that is computed once a future is done. It is cheaper than a task.

    Args:
        future: the future that the answer waits for. It is cancelled when the client gives up.
        answer: gets the future when it is done, and returns the answer. If the answer needs another
            wait, this function returns an awaitable.
    """

    __slots__ = ("answer", "future")

    def __init__(
        self,
        future: asyncio.Future[Any],
        answer: Callable[[asyncio.Future[Any]], bytes | Awaitable[bytes]],
    ) -> None:
        self.future = future
        self.answer = answer

    def __await__(self) -> Generator[Any, None, bytes]:
        with suppress(Exception):  # `answer` gets the exception from the future
            yield from self.future
        answer = self.answer(self.future)
        return answer if isinstance(answer, bytes) else (yield from answer.__await__())


Handler = Callable[[bytes, "Call"], bytes | Awaitable[bytes]]
"""The handler of a unary call. Returning bytes is cheapest, and returning `Later` is next.

If a handler returns a long answer as bytes, and the client has to read other answers first, the
server drops the answer and calls the handler again later. So such a handler must change nothing.
"""
StreamHandler = Callable[["Call"], Awaitable[None]]
"""The handler of a streaming call, which reads with `async for` and answers with `call.send`."""

_OK = b"\x88"  # :status 200
_HEADERS = _OK + _frames.header_block([(b"content-type", b"application/grpc")])
_GZIP_HEADERS = _HEADERS + _frames.header_block([(b"grpc-encoding", b"gzip")])
_TRAILERS = _frames.header_block([(b"grpc-status", b"0")])

# The layouts of the bytes before and after the message of a unary answer. `_BEFORE` has the HEADERS
# frame, the head of the DATA frame and the message's prefix. `_AFTER` has the trailers' frame.
_BEFORE = struct.Struct(f">IBI{len(_HEADERS)}sIBI?I")
_AFTER = struct.Struct(f">IBI{len(_TRAILERS)}s")
_HEADERS_WORD = len(_HEADERS) << 8 | _frames.HEADERS
_TRAILERS_WORD = len(_TRAILERS) << 8 | _frames.HEADERS

_PSEUDO_HEADERS = {b":method", b":scheme", b":path", b":authority"}
_CONNECTION_HEADERS = {
    b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"
}  # fmt: skip

logger = logging.getLogger("dengine_sm.rpc")


@attrs.frozen
class Request:
    """The parsed headers of a request. Calls with the same header block share one object."""

    method: str
    path: str
    headers: Mapping[str, str]
    """The headers by lower-case name. The values of a repeated header are joined by commas."""
    timeout_s: float | None
    is_grpc: bool


def parse_request(headers: Sequence[tuple[bytes, bytes]]) -> Request:
    """Check and parse a request's headers or trailers; for trailers, `method` is empty.

    Raises:
        ValueError: HTTP/2 or gRPC does not allow them.
    """
    pseudo: dict[bytes, str] = {}
    fields: dict[str, str] = {}
    for name, value in headers:
        if name.startswith(b":"):
            if fields or name in pseudo or name not in _PSEUDO_HEADERS:
                raise ValueError(f"{name!r} is unknown, repeated or late")
            pseudo[name] = value.decode("latin-1")
            continue

        if name != name.lower() or name in _CONNECTION_HEADERS:
            raise ValueError(f"header {name!r} is not allowed")
        if name == b"te" and value != b"trailers":
            raise ValueError(f"te is {value!r}, expected trailers")

        key = name.decode("latin-1")
        text = value.decode("latin-1")
        fields[key] = f"{fields[key]},{text}" if key in fields else text

    if pseudo and not (pseudo.get(b":method") and pseudo.get(b":scheme") and pseudo.get(b":path")):
        raise ValueError("expected :method, :scheme and :path")
    if b":authority" in pseudo:
        fields.setdefault("host", pseudo[b":authority"])

    timeout = fields.get("grpc-timeout")
    return Request(
        method=pseudo.get(b":method", ""),
        path=pseudo.get(b":path", ""),
        headers=fields,
        timeout_s=None if timeout is None else decode_timeout(timeout),
        is_grpc=fields.get("content-type", "").partition(";")[0].partition("+")[0]
        == "application/grpc",
    )


class Call(Stream):
    """A call on the server. Its handler reads the headers and messages here, and sends answers."""

    connection: Connection[Request]
    gzip = False
    """Whether the answers are compressed. A handler may set it only before its first message."""
    _request: bytes | None = None
    _handler: Handler | None = None  # set only for a unary call
    _task: asyncio.Future[Any] | None = None
    _timer: asyncio.TimerHandle | None = None
    _deadline: float | None = None
    _has_begun = False  # whether the response's headers have been sent

    def __init__(self, connection: Connection[Request], stream_id: int, request: Request) -> None:
        self.connection = connection
        self.id = stream_id
        self._headers = request
        self.path = request.path
        """The path of the called method, as in `/package.Service/Method`."""
        self.headers = request.headers
        """The request's headers, which gRPC calls metadata."""

    @property
    def peer(self) -> Any:
        """The client's address, as `socket.getpeername` returns it."""
        return self.connection.about("peername")

    @property
    def peer_certificate(self) -> Mapping[str, Any] | None:
        """The client's certificate as `ssl.SSLSocket.getpeercert` returns it, if it showed one."""
        return self.connection.about("peercert") or None

    def time_left(self) -> float | None:
        """Return seconds until the client gives up, or None if it waits for ever."""
        if self._deadline is None:
            return None
        return max(0.0, self._deadline - self.connection.loop.time())

    async def send(self, message: bytes) -> None:
        """Send a message; returns when the client has room for it.

        Raises:
            RpcError: the call has ended.
        """
        self.begin()
        await self.send_data(pack(message, self.gzip))

    @property
    def has_room(self) -> bool:
        """Whether the call is still open, and all its earlier messages have been sent."""
        return not (self.unsent or self.is_closed or self.ending)

    def send_soon(self, message: bytes) -> None:
        """Send a message without waiting. The caller should check `has_room` first."""
        self.begin()
        self.connection.send(self, pack(message, self.gzip))

    # The server calls the following methods; handlers do not.

    def start(self, unary: Handler | None, stream: StreamHandler | None) -> None:
        """Give the call to its unary or streaming handler, or refuse it if it has neither."""
        if self._headers.timeout_s is not None:
            self._deadline = self.connection.loop.time() + self._headers.timeout_s
        if unary is not None:
            self._handler = unary
        elif stream is not None:
            self.run(stream(self))
        else:
            self.refuse(RpcError(Status.UNIMPLEMENTED, f"no method {self.path!r}"))

    def message_received(self, message: bytes) -> None:
        """Keep the one request of a unary call, or queue a message of a streaming call."""
        if self._handler is None:
            super().message_received(message)
        elif self._request is None:
            self._request = message
        else:
            self.refuse(RpcError(Status.INTERNAL, "expected one message, received more"))

    @property
    def is_arriving(self) -> bool:
        """Whether the client has yet to finish a message, or to end a unary request."""
        return not self.is_received and (self._request is not None or super().is_arriving)

    def end_received(self) -> None:
        """Handle the end of the client's input.

        For a unary call, this runs the handler. For a streaming call, it ends the handler's
        `async for` over the messages.
        """
        # The request can be large, so a call that stays referenced must not keep it.
        request, self._request = self._request, None
        if self._handler is None or self._parts or request is None:
            super().end_received()
            if self._handler is not None and not self.is_closed:
                self.refuse(RpcError(Status.INTERNAL, "expected one message, received none"))
            return

        try:
            answer = self._handler(request, self)
        except Exception as exc:
            self._fail(exc)
            return

        if type(answer) is bytes:
            self._answer(answer, request)
        else:
            self.run(answer)  # type: ignore[arg-type]  # not bytes, so it is awaitable

    def run(self, work: Awaitable[bytes | None]) -> None:
        """Await a handler's work in the background, and refuse the call at its deadline."""
        self.connection.running.add(self)
        loop = self.connection.loop
        if type(work) is Later:
            self._task = work.future
            self._make_answer = work.answer
            self._task.add_done_callback(self._answer_later)
        elif sys.version_info >= (3, 12):  # an eager task ends at once if it never waits
            self._task = asyncio.Task(self._await(work), loop=loop, eager_start=True)
        else:
            self._task = loop.create_task(self._await(work))

        if self._deadline is not None and self._timer is None and self in self.connection.running:
            timeout_error = RpcError(Status.DEADLINE_EXCEEDED, "the call's time is over")
            self._timer = loop.call_at(self._deadline, self.refuse, timeout_error)

    def _answer_later(self, future: asyncio.Future[Any]) -> None:
        self.connection.running.discard(self)
        try:
            answer = self._make_answer(future)
            if isinstance(answer, bytes):
                self._answer(answer)
            else:
                self.run(answer)
        except asyncio.CancelledError:
            self.refuse(RpcError(Status.CANCELLED, "cancelled by the server"))
        except Exception as exc:
            self._fail(exc)

    async def _await(self, work: Awaitable[bytes | None]) -> None:
        running = self.connection.running
        try:
            answer = await work
            running.discard(self)
            if self._handler is None:
                self.begin()
                self._end(_TRAILERS)
            else:
                self._answer(answer)  # type: ignore[arg-type]  # what a unary handler returns
        except asyncio.CancelledError:
            running.discard(self)
            self.refuse(RpcError(Status.CANCELLED, "cancelled by the server"))
        except Exception as exc:
            running.discard(self)
            self._fail(exc)

    def _answer(self, message: bytes, request: bytes | None = None) -> None:
        """Send the whole response of a unary call: its headers, its message and its trailers.

        A small response goes out in one write, if flow control allows it.

        Args:
            message: the answer.
            request: the call's request, if its handler is safe to repeat. While the client is slow
                to read, a long answer is then dropped to save memory, and computed again later.
        """
        connection = self.connection
        size = len(message) + PREFIX.size
        if (
            size > MAX_FRAME or size > connection.window
            or size > connection.peer_window + self.credit
            or connection.is_paused or self.gzip or self.is_closed or self.ending
        ):  # fmt: skip
            self._answer_slowly(message, request)
            return

        connection.window -= size
        stream_id = self.id
        connection.write(
            _BEFORE.pack(
                _HEADERS_WORD, END_HEADERS, stream_id, _HEADERS,
                size << 8, 0, stream_id, False, size - PREFIX.size,
            )
            + message
            + _AFTER.pack(_TRAILERS_WORD, END_HEADERS | END_STREAM, stream_id, _TRAILERS)
        )  # fmt: skip
        connection.close_stream(self)

    def _answer_slowly(self, message: bytes, request: bytes | None) -> None:
        if self.is_closed or self.ending:
            return

        unread = self.connection.backlog_bytes
        limit = self.connection.limits.output_bytes
        is_long = len(message) > MAX_FRAME and self.connection.unsent_bytes > 0
        if is_long and request is not None and self.connection.is_full:
            self._request = request
            self.connection.late[self] = None
        elif is_long and request is None and unread + min(len(message), limit // 4) > limit:
            text = f"{unread} bytes of other answers are not read yet, and this has {len(message)}"
            self.refuse(RpcError(Status.UNAVAILABLE, text))
        else:
            self.begin()
            if self.gzip:
                message = pack(message, gzip=True)
            else:
                # The prefix is sent separately, because joining it to a large message would copy
                # that message.
                self.connection.send(self, PREFIX.pack(False, len(message)))
            self.connection.send(self, message)
            self._end(_TRAILERS)

    def begin(self) -> None:
        """Send the response's headers now, and not with the first message."""
        if not self._has_begun and not self.is_closed:
            self._has_begun = True
            block = _GZIP_HEADERS if self.gzip else _HEADERS
            self.connection.write(_frames.header_frames(self.id, block, 0))

    def _end(self, trailers: bytes) -> None:
        """End the call with trailers, which are sent after all data that is still queued."""
        self._finish(_frames.header_frames(self.id, trailers, END_STREAM))

    def _finish(self, ending: bytes) -> None:
        if not (self.is_closed or self.ending):
            if not self.is_received:  # tell the client to stop sending the rest of its request
                self.connection.cut_off.append(self.id)
                ending += _frames.frame(_frames.RST_STREAM, 0, self.id, bytes(4))
            self.connection.finish(self, ending)

    def _fail(self, error: Exception) -> None:
        if not isinstance(error, RpcError):
            logger.error("%s failed", self.path, exc_info=error)
            error = RpcError(Status.INTERNAL, f"{type(error).__name__}: {error}")
        self.refuse(error)

    def refuse(self, error: RpcError) -> None:
        """End the call with an error status, unless it is closed or its trailers are queued."""
        if self.is_closed or self.ending:
            return
        fields = [(b"grpc-status", b"%d" % error.status)]
        if error.message:
            fields.append((b"grpc-message", encode_message(error.message)))
        if error.is_lasting:
            fields.append((LASTING_TRAILER, b"true"))
        trailers = _frames.header_block(fields)
        self.connection.drop_unsent(self)
        self._end(trailers if self._has_begun else _HEADERS + trailers)
        self._cancel()

    def closed(self, reason: FrameError | None) -> None:
        """Cancel the handler, and free what the request held."""
        Stream.closed(self, reason)
        if self._request is not None:
            self.connection.late.pop(self, None)
        if self._timer is not None:
            self._timer.cancel()
        if self._task is not None:
            self._cancel()

    def _cancel(self) -> None:
        if self._task is not None and self in self.connection.running:
            # The task is cancelled in the next turn of the event loop, because a coroutine that is
            # cancelled before it has started cannot clean up.
            self.connection.loop.call_soon(self._task.cancel)
