"""A request and its answer on an HTTP/2 connection."""

from __future__ import annotations

import asyncio
import contextlib
import zlib
from collections import deque
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any

from dengine_sm.rpc._frames import WINDOW, FrameError
from dengine_sm.rpc._messages import PREFIX, RpcError, Status

if TYPE_CHECKING:
    from dengine_sm.rpc._connection import Connection

_OVERHEAD = 64
"""Bytes that even an empty message takes."""
_PREFIX_BYTES, _unpack_prefix = PREFIX.size, PREFIX.unpack_from


class Stream:
    """Messages in both directions, with bounded memory.

    A small message is let in at once or refused. A large one is let in when there is room for all
    of it, so that uploads which share the memory never wait for each other half-way.
    """

    is_received = False
    """The peer has sent everything."""
    is_closed = False
    error: RpcError | None = None
    """What the call ended with, if not with success."""
    read_ahead_bytes = WINDOW
    """How much the peer may send beyond the messages that were taken, from the next one on."""

    # Kept by the connection.
    credit = 0
    """What the peer granted beyond its initial window, less what was sent."""
    window = WINDOW
    """What the peer may still send."""
    unsent = memoryview(b"")
    ending = b""
    """Frames that follow the unsent data and end our side."""
    ends_when_sent = True
    """A server is done when it has answered; a client waits for the answer."""
    is_ready = False
    """Queued for sending."""

    _parts: list[bytes] | None = None  # of a message that is not complete
    _have = _need = 0
    _is_let_in = False
    _age_s = 0  # of that message
    _held = 0
    _messages: deque[bytes] | None = None
    _queued = 0  # bytes in _messages
    _waiters: tuple[asyncio.Future[None], ...] = ()

    def __init__(self, connection: Connection[Any], stream_id: int) -> None:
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
        """End `async for`."""
        if self._parts:
            self.refuse(RpcError(Status.INTERNAL, "the last message is not complete"))
        self.wake()

    def closed(self, reason: FrameError | None) -> None:
        """Free what the call holds; without a reason, it has ended as it should."""
        if self._held:
            self.connection.memory.release(self._held)
            self._held = 0
        if self._waiters:
            self.wake()

    def data_received(self, data: bytes) -> None:
        """Cut what is received into messages."""
        length, limit = len(data) - _PREFIX_BYTES, self.connection.limits.message_bytes
        if self._parts:
            self._parts.append(data)
            self._have += len(data)
            if self._have < self._need:
                return
            data, self._parts = b"".join(self._parts), None
        elif 0 <= length <= limit and _unpack_prefix(data) == (False, length):
            # The usual frame: one whole message, not compressed.
            if self._hold(length + _OVERHEAD):
                self.message_received(data[_PREFIX_BYTES:])
            return
        at, size, need = 0, len(data), PREFIX.size
        while size - at >= PREFIX.size and not self.is_closed:
            is_compressed, length = PREFIX.unpack_from(data, at)
            need = PREFIX.size + length
            if not self._is_let_in:
                self._let_in(length, need - (size - at))
            if need > size - at or self.is_closed:
                break
            self._is_let_in = False
            message = data[at + PREFIX.size : at + need]
            at += need
            need = PREFIX.size
            self.message_received(self._unpack(message) if is_compressed else message)
        if at < size:
            self._parts, self._have, self._need = [data[at:]], size - at, need
            self._age_s = 0

    @property
    def is_arriving(self) -> bool:
        """Whether the end of a message is missing."""
        return bool(self._parts)

    def tick(self) -> None:
        """Refuse, every second, what takes too long to arrive: it holds memory."""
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
        """Let in the rest of a large message, if there is room."""
        if self.is_closed:
            return True
        if not self.connection.memory.hold(size, share=2):
            return False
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
        """Decompress gzip or deflate, up to the limit."""
        limit = self.connection.limits.message_bytes
        unpacked, decompressor = b"", zlib.decompressobj(wbits=47)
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
        held = min(len(message) + _OVERHEAD, self._held)
        self._held -= held
        self.connection.memory.release(held)
        room = self.read_ahead_bytes - self._queued
        if not (self.is_received or self.is_closed) and 2 * self.window < room:
            self.connection.widen(self, room)
        return message

    @property
    def has_message(self) -> bool:
        """Whether the next message has arrived, so that iterating returns it at once."""
        return bool(self._messages)

    def check_open(self) -> None:
        """Raise what the call ended with."""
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
