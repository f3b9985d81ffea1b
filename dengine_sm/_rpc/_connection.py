"""An HTTP/2 connection: reading and writing frames, flow control, and the limit on floods.

A *nuisance* is a frame that carries no call's data, such as a ping; see `Limits.nuisances`. While a
connection is *corked*, `write` only buffers its frames. A *draining* connection takes no new
streams, and closes when its open streams have ended.
"""

from __future__ import annotations

import asyncio
import struct
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Generic, NamedTuple, TypeVar

from dengine_sm._rpc import _frames
from dengine_sm._rpc._frames import (
    FRAME_HEAD,
    LARGE_FRAME,
    MAX_FRAME,
    MAX_WINDOW,
    WINDOW,
    ErrorCode,
    FrameError,
)
from dengine_sm._rpc._heap import keep_freed_memory
from dengine_sm._rpc._limits import Limits, Memory, Total
from dengine_sm._rpc._stream import Stream

_WRITE = 256 << 10
"""The bytes that `pump` sends before it gives other connections a turn."""
_VIEW_SHARE = 8
"""The unsent rest of a message is copied once it is less than 1/`_VIEW_SHARE` of the message.

A memoryview of the rest would keep the whole message in memory.
"""
_GATHERED = 50
"""The number of buffered writes at which `write` flushes them without waiting for the next turn."""
_RENEW_BYTES = MAX_WINDOW // 4
"""The received bytes after which the peer's window for the whole connection is renewed."""
_PONG_S = 0.02
"""The longest time for which the answer to a ping waits to share a packet with other output."""

_PONG = FRAME_HEAD.pack(8 << 8 | _frames.PING, _frames.ACK, 0)
_RARE_FLAGS = _frames.PADDED | _frames.WITH_PRIORITY
_HEAD_BYTES = FRAME_HEAD.size
_unpack_head = FRAME_HEAD.unpack_from

H = TypeVar("H")


class _BegunFrame(NamedTuple):
    """A large DATA frame whose first bytes have gone to its stream already."""

    flags: int
    stream_id: int
    missing_bytes: int


class Connection(asyncio.Protocol, Generic[H]):
    """Reads frames, and sends what flow control allows.

    The answers to all frames of one read are buffered, and sent together with one system call.
    """

    preface = b""
    """The bytes that this side sends before its first frame. Only a client sends any."""
    _transport: asyncio.Transport

    def __init__(
        self, limits: Limits, total: Total, parse: Callable[[Sequence[tuple[bytes, bytes]]], H]
    ) -> None:
        self.limits = limits
        self.memory = Memory(limits.connection_bytes, total)
        self._total = total
        self.streams: dict[int, Stream] = {}
        self.running: set[Stream] = set()
        """The streams whose handlers are still running, even if the peer has cancelled them."""
        self.last_stream = 0
        self.silent_s = 0.0
        self.nuisances = 0
        self.unsent_bytes = 0
        self.stalled_s = 0
        """The seconds for which the peer has read none of the data that waits to be sent."""
        self.late: dict[Stream, None] = {}
        """The unary calls whose long answers are put off until the peer has read other answers."""

        self._headers = _frames.HeaderReader(parse, limits.header_bytes)
        self._rest = b""
        self._begun: _BegunFrame | None = None
        self._block = b""  # the beginning of a header block that CONTINUATION frames complete
        self._block_flags = self._block_stream = 0
        self._received = 0  # bytes received since the peer's window was renewed

        self.window = WINDOW  # the bytes that we may still send, on all streams together
        self.peer_window = WINDOW  # the bytes that the peer lets us send on each new stream
        self._peer_frame = MAX_FRAME  # the size of the largest frame that we send
        self._ready: deque[Stream] = deque()
        self.cut_off: deque[int] = deque(maxlen=100)
        """The ids of streams that this side ended first. The peer may still send frames for them.
        """

        self._output: list[bytes | memoryview] = []
        self._pong = b""  # the answer to a ping, which goes with the next output
        self._pong_timer: asyncio.TimerHandle | None = None
        self._is_corked = self._is_flushing = False

        self.is_paused = self.is_draining = self.is_closing = False
        self.is_greeted = False
        """Whether the peer has sent its settings, which may be empty."""

    def about(self, name: str) -> Any:
        """Return a detail of the transport by its asyncio name, such as `peername`."""
        return self._transport.get_extra_info(name)

    # Subclasses implement the following method.

    def headers_received(self, stream_id: int, headers: H, ended: bool) -> None:
        """Handle a complete header block, which opens a stream or belongs to an open stream."""
        raise NotImplementedError

    # asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the settings, and grant the connection the largest window.

        The peer's input is limited by the window of each stream instead.
        """
        self._transport = transport  # type: ignore[assignment]  # asyncio's own signature
        self.loop = asyncio.get_running_loop()
        self.write(
            self.preface
            + _frames.settings(
                {
                    _frames.MAX_STREAMS: self.limits.streams,
                    _frames.MAX_FRAME_SIZE: LARGE_FRAME,
                    _frames.MAX_HEADERS: self.limits.header_bytes,
                }
            )
            + self._grant(0, MAX_WINDOW - WINDOW)
        )

    def data_received(self, data: bytes) -> None:
        """Handle every frame that is complete."""
        if self.is_closing:
            return

        self.silent_s = 0.0
        buffer = self._rest + data if self._rest else data
        size = len(buffer)
        self._is_corked = True
        offset = 0 if self._begun is None else self._continue_frame(self._begun, buffer, 0)
        while (start := offset + _HEAD_BYTES) <= size and not self.is_closing:
            word, flags, stream_id = _unpack_head(buffer, offset)
            length = word >> 8
            kind = word & 0xFF
            end = start + length
            try:
                if length > LARGE_FRAME:
                    raise FrameError(ErrorCode.FRAME_SIZE_ERROR, "frame too large")
                if end > size and (length <= MAX_FRAME or kind or flags & _frames.PADDED):
                    break

                stream_id &= MAX_WINDOW
                if self._block_stream and (kind != 9 or stream_id != self._block_stream):
                    raise _broken("a header block is not complete")

                if end > size:
                    end = self._continue_frame(_BegunFrame(flags, stream_id, length), buffer, start)
                elif kind < 10:
                    _RECEIVERS[kind](self, flags, stream_id, buffer[start:end])
                else:
                    self.annoyed()
            except FrameError as exc:
                self._fail(exc)

            offset = end

        self._rest = buffer[offset:]
        self._is_corked = False
        if self._output:
            self.flush()

    def _continue_frame(self, frame: _BegunFrame, buffer: bytes, start: int) -> int:
        """Handle what has arrived of a large DATA frame, and return the offset after it.

        Each piece counts as a frame of its own. Collecting the pieces would copy them repeatedly,
        into memory that no limit counts.
        """
        piece = buffer[start : start + frame.missing_bytes]
        missing_bytes = frame.missing_bytes - len(piece)
        self._begun = frame._replace(missing_bytes=missing_bytes) if missing_bytes else None
        try:
            if piece:
                self._on_data(0 if missing_bytes else frame.flags, frame.stream_id, piece)
        except FrameError as exc:
            self._fail(exc)

        return start + len(piece)

    def pause_writing(self) -> None:
        """Hold back further data, because the transport's buffer is full."""
        self.is_paused = True

    def resume_writing(self) -> None:
        """Send the data that was held back, because the transport's buffer has room again."""
        self.is_paused = False
        self.pump()

    def connection_lost(self, exc: Exception | None) -> None:
        """End all streams."""
        self.is_closing = True
        reason = FrameError(ErrorCode.INTERNAL_ERROR, f"connection lost: {exc or 'closed'}")
        for stream in list(self.streams.values()):
            self.close_stream(stream, reason)

    # Frames

    def _on_data(self, flags: int, stream_id: int, payload: bytes) -> None:
        size = len(payload)
        self._received += size
        if self._received > _RENEW_BYTES:
            self.write(self._grant(0, self._received))
            self._received = 0

        stream = self.streams.get(stream_id)
        if stream is None or stream.is_received:
            if stream is None and self.is_draining and stream_id > self.last_stream:
                return
            self._check_not_idle(stream_id)
            self.annoyed()
            if stream_id in self.cut_off:
                return
            raise FrameError(ErrorCode.STREAM_CLOSED, "data after the end", stream_id)

        stream.window -= size
        if stream.window < 0:
            raise FrameError(ErrorCode.FLOW_CONTROL_ERROR, "window exceeded", stream_id)
        if flags & _frames.PADDED:
            payload = _frames.unpadded(flags, payload)

        if payload:
            stream.data_received(payload)
        elif not flags & _frames.END_STREAM:
            self.annoyed()

        if flags & _frames.END_STREAM and not stream.is_closed:
            stream.is_received = True
            stream.end_received()

    def _on_headers(self, flags: int, stream_id: int, payload: bytes) -> None:
        if flags & _RARE_FLAGS:
            payload = _frames.unpadded(flags, payload)
            if flags & _frames.WITH_PRIORITY:
                _check_priority(stream_id, payload[:5])
                payload = payload[5:]

        if not flags & _frames.END_HEADERS:
            self._block = payload
            self._block_flags = flags
            self._block_stream = stream_id
            return

        try:
            headers = self._headers.read(payload)
        except ValueError as exc:
            self.last_stream = max(self.last_stream, stream_id)
            raise FrameError(ErrorCode.PROTOCOL_ERROR, str(exc), stream_id) from exc

        self.headers_received(stream_id, headers, flags & _frames.END_STREAM > 0)

    def _on_continuation(self, flags: int, stream_id: int, payload: bytes) -> None:
        if not self._block_stream:
            raise _broken("CONTINUATION without HEADERS")
        self.annoyed()
        self._block += payload
        if len(self._block) > self.limits.header_bytes:
            raise FrameError(ErrorCode.ENHANCE_YOUR_CALM, "too many headers")
        if flags & _frames.END_HEADERS:
            self._block_stream = 0
            flags = self._block_flags & _frames.END_STREAM | _frames.END_HEADERS
            self._on_headers(flags, stream_id, self._block)

    def _on_priority(self, flags: int, stream_id: int, payload: bytes) -> None:
        self.annoyed()
        _check_priority(stream_id, payload)

    def _on_reset(self, flags: int, stream_id: int, payload: bytes) -> None:
        self.annoyed()
        _check_size(payload, 4)
        self._check_not_idle(stream_id)
        stream = self.streams.get(stream_id)
        if stream is not None:
            code = int.from_bytes(payload, "big")
            self.close_stream(stream, FrameError(code, "reset by the peer", stream_id))

    def _on_settings(self, flags: int, stream_id: int, payload: bytes) -> None:
        self.annoyed(100)  # this counts as 100 frames, because it may cause work for every stream
        if stream_id:
            raise _broken("SETTINGS on a stream")
        if len(payload) % 6 or (flags & _frames.ACK and payload):
            raise FrameError(ErrorCode.FRAME_SIZE_ERROR, "malformed SETTINGS")

        self.is_greeted = True
        self.peer_greets()
        for name, value in struct.iter_unpack(">HI", payload):
            if name == _frames.INITIAL_WINDOW:
                if value > MAX_WINDOW:
                    raise FrameError(ErrorCode.FLOW_CONTROL_ERROR, "window too large")
                self.peer_window = value
                for stream in self.streams.values():
                    self._make_ready(stream)
            elif (name == _frames.ENABLE_PUSH and value > 1) or (
                name == _frames.MAX_FRAME_SIZE and not MAX_FRAME <= value < 1 << 24
            ):
                raise _broken(f"setting {name} cannot be {value}")
            elif name == _frames.MAX_FRAME_SIZE:
                self._peer_frame = min(value, LARGE_FRAME)
            elif name == _frames.MAX_STREAMS:
                self.peer_allows(value)

        if not flags & _frames.ACK:
            self.write(_frames.frame(_frames.SETTINGS, _frames.ACK, 0))
            self.pump()

    def _on_push(self, flags: int, stream_id: int, payload: bytes) -> None:
        raise _broken("PUSH_PROMISE is not accepted")

    def _on_ping(self, flags: int, stream_id: int, payload: bytes) -> None:
        self.annoyed()
        if stream_id:
            raise _broken("PING on a stream")

        _check_size(payload, 8)
        if flags & _frames.ACK:
            return

        if self._pong:
            self.write(_PONG + payload)
            return

        # The answer to a ping waits briefly to share a packet with other output. Go's clients ping
        # after every response, so a packet for each ping would double the packets sent to them.
        self._pong = _PONG + payload
        if self._pong_timer is None:
            self._pong_timer = self.loop.call_later(_PONG_S, self._send_pong)

    def _send_pong(self) -> None:
        self._pong_timer = None
        if self._pong:
            self.write(b"")

    def _on_goaway(self, flags: int, stream_id: int, payload: bytes) -> None:
        if stream_id:
            raise _broken("GOAWAY on a stream")
        self.peer_leaves(int.from_bytes(payload[:4], "big") & MAX_WINDOW)

    def _on_window(self, flags: int, stream_id: int, payload: bytes) -> None:
        _check_size(payload, 4)
        if stream_id:
            self._check_not_idle(stream_id)

        grant = int.from_bytes(payload, "big") & MAX_WINDOW
        if not grant:
            raise FrameError(ErrorCode.PROTOCOL_ERROR, "window update of 0", stream_id)

        if not stream_id:
            self.window += grant
            if self.window > MAX_WINDOW:
                raise FrameError(ErrorCode.FLOW_CONTROL_ERROR, "window too large")
        elif (stream := self.streams.get(stream_id)) is not None:
            stream.credit += grant
            if self.peer_window + stream.credit > MAX_WINDOW:
                raise FrameError(ErrorCode.FLOW_CONTROL_ERROR, "window too large", stream_id)
            self._make_ready(stream)

        if self._ready:
            self.pump()

    def peer_greets(self) -> None:
        """Note that the peer has sent its settings."""

    def peer_allows(self, streams: int) -> None:
        """Take note of how many streams the peer accepts."""

    def peer_leaves(self, last_stream: int) -> None:
        """Handle GOAWAY, by which the peer says that it ignores streams after `last_stream`."""

    def _check_not_idle(self, stream_id: int) -> None:
        if (stream_id > self.last_stream and not self.is_draining) or not stream_id:
            raise _broken(f"stream {stream_id} was not opened")

    def annoyed(self, weight: int = 1) -> None:
        """Count a frame that carries no call's data; raise `FrameError` if there are too many."""
        self.nuisances += weight
        if self.nuisances > self.limits.nuisances:
            raise FrameError(ErrorCode.ENHANCE_YOUR_CALM, "too many frames without use")

    def _fail(self, error: FrameError) -> None:
        """Reset the stream that an error names, or close the connection if it names none."""
        if not error.stream_id:
            self._say_goodbye(error.code, str(error))
            self._shut()
            return
        self.reset(error.stream_id, error.code)
        stream = self.streams.get(error.stream_id)
        if stream is not None:
            self.close_stream(stream, error)

    # Output

    def write(self, data: bytes | memoryview) -> None:
        """Send frames, together with what other streams send in this turn of the event loop."""
        self._output.append(data)
        if not self._is_corked and not self._is_flushing:
            if len(self.streams) > 1:
                self._is_flushing = True
                self.loop.call_soon(self.flush)
            else:
                self.flush()
        elif len(self._output) >= _GATHERED and not self._is_corked:
            self.flush()  # the peer can work on these frames while more are made

    def flush(self) -> None:
        """Pass the buffered frames to the transport in one write."""
        self._is_flushing = False
        if self._output:
            output = self._pong + b"".join(self._output)
            self._output = []
            self._pong = b""
            if self.is_closing or self._transport.is_closing():
                return

            self._transport.write(output)
            if self.is_paused:
                buffered_bytes = self._transport.get_write_buffer_size()
                if buffered_bytes > self.limits.output_bytes:
                    self._transport.abort()

    def reset(self, stream_id: int, code: int) -> None:
        """Tell the peer that a stream has ended early."""
        self.cut_off.append(stream_id)
        self.write(_frames.frame(_frames.RST_STREAM, 0, stream_id, code.to_bytes(4, "big")))

    def leave(self) -> None:
        """Accept no more streams; the connection closes when those under way have ended."""
        if not self.is_draining:
            self.is_draining = True
            self._say_goodbye(ErrorCode.NO_ERROR, "")
            self._shut_if_done()

    def _say_goodbye(self, code: int, reason: str) -> None:
        payload = struct.pack(">II", self.last_stream, code) + reason.encode()
        self.write(_frames.frame(_frames.GOAWAY, 0, 0, payload))

    def _shut_if_done(self) -> None:
        if self.is_draining and not self.streams:
            self._shut()

    def _shut(self) -> None:
        """Send the buffered frames, and then close the sending side of the connection.

        Closing the whole socket could lose those frames, because TCP resets a connection that is
        closed with unread input.
        """
        self.flush()
        if not self.is_closing:
            self.is_closing = True
            self.silent_s = self.limits.idle_s - 2  # so `tick` ends the connection within seconds
            try:
                self._transport.write_eof()
            except (NotImplementedError, OSError):  # TLS cannot half-close, or the peer has gone
                self._transport.close()

    def _grant(self, stream_id: int, size: int) -> bytes:
        return _frames.frame(_frames.WINDOW_UPDATE, 0, stream_id, size.to_bytes(4, "big"))

    def widen(self, stream: Stream, size: int) -> None:
        """Raise a stream's window to `size` bytes if it is smaller, so that the peer sends more."""
        if size > stream.window:
            self.write(self._grant(stream.id, size - stream.window))
            stream.window = size

    def send(self, stream: Stream, data: bytes) -> None:
        """Send a stream's data. Queue what flow control or a slow peer does not allow yet."""
        size = len(data)
        if (
            size <= min(MAX_FRAME, self.window, self.peer_window + stream.credit)
            and not (self._ready or stream.unsent or self.is_paused)
        ):  # fmt: skip
            self.window -= size
            stream.credit -= size
            self.write(FRAME_HEAD.pack(size << 8, 0, stream.id) + data)
            return

        if size > LARGE_FRAME:
            keep_freed_memory()

        stream.unsent = memoryview(bytes(stream.unsent) + data if stream.unsent else data)
        self._count_unsent(len(data))
        self._make_ready(stream)
        self.pump()

    def finish(self, stream: Stream, ending: bytes) -> None:
        """Send `ending`, the frames that end our side of a stream, after the stream's data."""
        if stream.unsent:
            stream.ending = ending
        else:
            self.write(ending)
            if stream.ends_when_sent:
                self.close_stream(stream)

    def drop_unsent(self, stream: Stream) -> None:
        """Discard a stream's unsent data, and schedule a retry of the put-off answers in `late`."""
        self._count_unsent(-len(stream.unsent))
        stream.unsent = memoryview(b"")
        if self.late:
            self.loop.call_soon(self._answer_late)

    @property
    def backlog_bytes(self) -> int:
        """The unsent bytes that count against `output_bytes`."""
        return self.unsent_bytes

    @property
    def is_full(self) -> bool:
        """Whether the peer has to read before it gets another long answer."""
        return self.unsent_bytes > 0 and self._total.unsent > self.limits.output_bytes // 4

    def _answer_late(self) -> None:
        while self.late and not self.is_full:
            stream = next(iter(self.late))
            del self.late[stream]
            stream.end_received()

    def _count_unsent(self, size: int) -> None:
        self.unsent_bytes += size
        self._total.unsent += size

    def _make_ready(self, stream: Stream) -> None:
        if not stream.is_ready and stream.unsent:
            stream.is_ready = True
            self._ready.append(stream)

    def pump(self) -> None:
        """Send the queued data, one frame of each stream in turn, as far as the windows allow."""
        gathered_bytes = 0
        was_corked, self._is_corked = self._is_corked, True
        while self._ready and not self.is_paused and gathered_bytes < _WRITE:
            stream = self._ready[0]
            allowed_bytes = min(self._peer_frame, self.window, self.peer_window + stream.credit)
            if stream.unsent and self.window <= 0:
                break

            self._ready.popleft()
            stream.is_ready = False
            if not stream.unsent or allowed_bytes <= 0:
                continue  # the stream is queued again when its own window opens

            data = stream.unsent[:allowed_bytes]
            stream.unsent = stream.unsent[allowed_bytes:]
            size = len(data)
            self.window -= size
            stream.credit -= size
            self._count_unsent(-size)
            self.stalled_s = 0
            gathered_bytes += size
            self.write(FRAME_HEAD.pack(size << 8, 0, stream.id))
            self.write(data)
            if stream.unsent:
                if _VIEW_SHARE * len(stream.unsent) < len(memoryview(stream.unsent.obj)):
                    stream.unsent = memoryview(bytes(stream.unsent))
                self._make_ready(stream)
            else:
                # This replaces the empty view, which would still keep the whole message in memory.
                self.drop_unsent(stream)
                stream.wake()
                if stream.ending:
                    self.finish(stream, stream.ending)

        if gathered_bytes >= _WRITE:
            self.loop.call_soon(self.pump)  # other connections get their turn first

        self._is_corked = was_corked
        if not was_corked:
            self.flush()

    def close_stream(self, stream: Stream, reason: FrameError | None = None) -> None:
        """Forget a stream that has ended."""
        if self.streams.pop(stream.id, None) is not None:
            stream.is_closed = True
            if stream.unsent:
                self.drop_unsent(stream)
            stream.closed(reason)
            if self.is_draining:
                self._shut_if_done()

    def abort(self) -> None:
        """Close the connection at once, and discard its buffered output."""
        self._transport.abort()

    def tick(self) -> None:
        """Check the connection's time limits; this must be called once a second.

        A connection that has been silent for `idle_s` is closed. If it has streams, the peer is
        pinged after half of that time. This also resets the count of nuisances, retries the answers
        that were put off, and refuses the messages that take too long to arrive.
        """
        self.nuisances = 0
        self.silent_s += 1
        if self.silent_s > self.limits.idle_s:
            if self.streams or self.is_draining:
                self.abort()
            else:
                self.leave()
        elif self.streams and 0 <= self.silent_s - self.limits.idle_s / 2 < 1:
            self.write(_frames.frame(_frames.PING, 0, 0, bytes(8)))

        self.stalled_s = self.stalled_s + 1 if self.unsent_bytes else 0
        self._answer_late()
        if self.memory.held:
            for stream in list(self.streams.values()):
                stream.tick()


def _broken(reason: str) -> FrameError:
    return FrameError(ErrorCode.PROTOCOL_ERROR, reason)


def _check_size(payload: bytes, size: int) -> None:
    if len(payload) != size:
        raise FrameError(ErrorCode.FRAME_SIZE_ERROR, f"{len(payload)} bytes, expected {size}")


def _check_priority(stream_id: int, payload: bytes) -> None:
    """Refuse a malformed priority. Well-formed priorities are ignored."""
    _check_size(payload, 5)
    if not stream_id:
        raise _broken("PRIORITY without a stream")
    if int.from_bytes(payload[:4], "big") & MAX_WINDOW == stream_id:
        raise FrameError(ErrorCode.PROTOCOL_ERROR, "a stream depends on itself", stream_id)


_RECEIVERS = (
    Connection._on_data,
    Connection._on_headers,
    Connection._on_priority,
    Connection._on_reset,
    Connection._on_settings,
    Connection._on_push,
    Connection._on_ping,
    Connection._on_goaway,
    Connection._on_window,
    Connection._on_continuation,
)
