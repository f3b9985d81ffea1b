"""A request and its answer on an HTTP/2 connection."""

from __future__ import annotations

import asyncio
import contextlib
import zlib
from collections import deque
from collections.abc import AsyncIterator
from typing import Protocol

from dengine_sm._rpc._frames import LARGE_FRAME, WINDOW, FrameError
from dengine_sm._rpc._heap import keep_freed_memory
from dengine_sm._rpc._limits import Limits, Memory
from dengine_sm._rpc._messages import PREFIX, RpcError, Status

_OVERHEAD = 64
"""The bytes of memory that are counted for each message in addition to its length."""
_PREFIX_BYTES = PREFIX.size
_unpack_prefix = PREFIX.unpack_from


class _Connection(Protocol):
    """The part of a `Connection` that every stream uses."""

    limits: Limits
    memory: Memory
    loop: asyncio.AbstractEventLoop

    def widen(self, stream: Stream, size: int) -> None: ...

    def send(self, stream: Stream, data: bytes) -> None: ...


class Stream:
    """An HTTP/2 stream that carries gRPC messages in both directions, with bounded memory.

    A small message gets its memory at once, or its call is refused. A large message is let in only
    when there is memory for all of it, so that half-received uploads never wait for each other's
    memory. It waits until then, or is refused if there is no room to wait.
    """

    is_received = False
    """Whether the peer has ended its side of the stream."""
    is_closed = False
    error: RpcError | None = None
    """The error with which the call has ended, or None."""
    read_ahead_bytes = WINDOW
    """The bytes that the peer may send ahead of the reader.

    A new value takes effect when the reader takes the next message.
    """

    # The connection maintains the following attributes.
    credit = 0
    """The bytes that the peer has granted for this stream by WINDOW_UPDATE, minus the bytes sent.

    This side may still send `connection.peer_window + credit` bytes on the stream.
    """
    window = WINDOW
    """The bytes that the peer may still send on this stream."""
    unsent = memoryview(b"")
    ending = b""
    """Frames that follow the unsent data and end our side."""
    ends_when_sent = True
    """Whether the stream closes as soon as this side has sent its last frame.

    It is True on a server. It is False on a client, which still waits for the answer then.
    """
    is_ready = False
    """Whether the stream is in the connection's queue of streams that have data to send."""

    _parts: list[bytes] | None = None  # the received parts of an incomplete message
    _have = _need = 0
    _is_let_in = False
    _age_s = 0  # the seconds for which the incomplete message has been arriving
    _held = 0
    _messages: deque[bytes] | None = None
    _queued = 0  # bytes in _messages
    _waiters: tuple[asyncio.Future[None], ...] = ()

    def __init__(self, connection: _Connection, stream_id: int) -> None:
        self.connection = connection
        self.id = stream_id

    def refuse(self, error: RpcError) -> None:
        """End the call because of what the peer sent."""
        raise NotImplementedError

    def message_received(self, message: bytes) -> None:
        """Queue a message for `async for`."""
        if self._messages is None:
            self._messages = deque()
        self._messages.append(message)
        self._queued += len(message) + PREFIX.size
        self.wake()

    def end_received(self) -> None:
        """Handle the end of the peer's input, which ends `async for` over the messages."""
        if self._parts:
            self.refuse(RpcError(Status.INTERNAL, "the last message is not complete"))
        self.wake()

    def closed(self, reason: FrameError | None) -> None:
        """Free the call's memory and wake its waiters. `reason` is None after a normal end."""
        if self._held:
            self.connection.memory.release(self._held)
            self._held = 0
        if self._waiters:
            self.wake()

    def data_received(self, data: bytes) -> None:
        """Split the payload of a DATA frame into messages, and keep an incomplete rest."""
        length = len(data) - _PREFIX_BYTES
        limit = self.connection.limits.message_bytes
        if self._parts:
            self._parts.append(data)
            self._have += len(data)
            if self._have < self._need:
                return
            data = self._complete(self._parts)
        elif 0 <= length <= limit and _unpack_prefix(data) == (False, length):
            # The usual frame: one whole message, not compressed.
            if self._hold(length + _OVERHEAD):
                self.message_received(data[_PREFIX_BYTES:])
            return

        offset = 0
        size = len(data)
        need = PREFIX.size
        while size - offset >= PREFIX.size and not self.is_closed:
            is_compressed, length = PREFIX.unpack_from(data, offset)
            need = PREFIX.size + length
            if not self._is_let_in:
                self._let_in(length, need - (size - offset))
            if need > size - offset or self.is_closed:
                break

            self._is_let_in = False
            message = data[offset + PREFIX.size : offset + need]
            offset += need
            need = PREFIX.size
            self.message_received(self._unpack(message) if is_compressed else message)

        if offset < size:
            self._parts = [data[offset:]]
            self._have = size - offset
            self._need = need
            self._age_s = 0

    def _complete(self, parts: list[bytes]) -> bytes:
        """Join the parts, which have all the bytes that were missing; return those to be split.

        The usual large message is taken here, because cutting it out later would copy it again.
        """
        self._parts = None
        first = parts[0]
        if len(first) < _PREFIX_BYTES or first[0] or self._have > self._need or self.is_closed:
            return b"".join(parts)

        self._is_let_in = False
        self.message_received(b"".join([memoryview(first)[_PREFIX_BYTES:], *parts[1:]]))
        return b""

    @property
    def is_arriving(self) -> bool:
        """Whether a message has been received only in part."""
        return bool(self._parts)

    def tick(self) -> None:
        """Refuse the call if a message has been arriving for longer than `Limits.upload_s`.

        The connection calls this once a second while it holds memory for received bytes.
        """
        if self.is_arriving:
            self._age_s += 1
            if self._age_s > self.connection.limits.upload_s:
                text = "the message took too long to arrive"
                self.refuse(RpcError(Status.DEADLINE_EXCEEDED, text))

    def _let_in(self, length: int, missing: int) -> None:
        limit = self.connection.limits.message_bytes
        if length > limit:
            text = f"message of {length} bytes, expected at most {limit}"
            self.refuse(RpcError(Status.RESOURCE_EXHAUSTED, text, is_lasting=True))
        elif self._hold(min(length, WINDOW) + _OVERHEAD):
            self._is_let_in = True
            if length > WINDOW:
                if not self.connection.memory.wait(lambda: self._enter(length - WINDOW, missing)):
                    self._refuse_for_memory()
            elif missing > self.window:
                self.connection.widen(self, missing)

    def _enter(self, size: int, missing: int) -> bool:
        """Try to reserve memory for the rest of a large message, and let the peer send it.

        `size` is the memory to reserve, and `missing` the number of bytes that have yet to arrive.
        Return False if the message has to go on waiting for memory.
        """
        if self.is_closed:
            return True
        if not self.connection.memory.hold(size, share=2):
            return False
        if size > LARGE_FRAME:
            keep_freed_memory()

        self._held += size
        self._age_s = 0
        self.connection.widen(self, missing)
        return True

    def _hold(self, size: int) -> bool:
        if not self.is_closed and self.connection.memory.hold(size):
            self._held += size
            return True
        self._refuse_for_memory()
        return False

    def _refuse_for_memory(self) -> None:
        text = "too many bytes wait for an answer; try again later"
        self.refuse(RpcError(Status.RESOURCE_EXHAUSTED, text))

    def _unpack(self, message: bytes) -> bytes:
        """Decompress a gzip or deflate message; refuse the call if it is malformed or too big."""
        limit = self.connection.limits.message_bytes
        unpacked = b""
        decompressor = zlib.decompressobj(wbits=47)
        with contextlib.suppress(zlib.error):
            unpacked = decompressor.decompress(message, limit + 1)

        if len(unpacked) > limit:
            text = f"message unpacks to more than {limit} bytes"
            self.refuse(RpcError(Status.RESOURCE_EXHAUSTED, text, is_lasting=True))
        elif not decompressor.eof:
            self.refuse(RpcError(Status.INTERNAL, "malformed compressed message"))
        elif len(unpacked) > len(message):
            self._hold(len(unpacked) - len(message))

        return unpacked

    def __aiter__(self) -> AsyncIterator[bytes]:
        """Iterate over the messages that the peer sends."""
        return self

    async def __anext__(self) -> bytes:
        """Return the next message, and let the peer send more."""
        while not self._messages:
            self.check_open()
            if self.is_received:
                raise StopAsyncIteration
            if self.is_closed:
                raise RpcError(Status.CANCELLED, "the call has ended")
            await self.changed()

        message = self._messages.popleft()
        self._queued -= len(message) + PREFIX.size
        freed_bytes = min(len(message) + _OVERHEAD, self._held)
        self._held -= freed_bytes
        self.connection.memory.release(freed_bytes)

        room = self.read_ahead_bytes - self._queued
        if not (self.is_received or self.is_closed) and 2 * self.window < room:
            self.connection.widen(self, room)
        return message

    @property
    def has_message(self) -> bool:
        """Whether the next message has arrived, so that iterating returns it at once."""
        return bool(self._messages)

    def check_open(self) -> None:
        """Raise the error with which the call has ended, if there is one."""
        if self.error is not None:
            raise self.error

    async def send_data(self, data: bytes) -> None:
        """Send bytes; returns when the peer has room for them."""
        self.check_open()
        if self.is_closed:
            raise RpcError(Status.CANCELLED, "the call has ended")
        self.connection.send(self, data)
        while self.unsent and not self.is_closed:
            await self.changed()
        self.check_open()

    async def changed(self) -> None:
        """Wait until something was received or sent, or the call has ended."""
        waiter = self.connection.loop.create_future()
        self._waiters += (waiter,)
        await waiter

    def wake(self) -> None:
        """Resume everything that waits in `changed`."""
        waiters, self._waiters = self._waiters, ()
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)
