"""The short way for commands: a blocking caller writes to the host's socket from its own thread.

    request   size of the command, the command
    answer    size of the value, an outcome from `_Answer`, the value

A lane carries one command at a time. It only tries once: after any trouble, the `Router` takes the
command over, and a session keeps it from running twice.
"""

from __future__ import annotations

import asyncio
import socket
from enum import IntEnum
from struct import Struct
from typing import cast

from dengine_sm._base.signals import raise_interruption
from dengine_sm.contract import ApplyResult, Outcome
from dengine_sm.errors import CommitLogError, DEngineError, NotRunningError
from dengine_sm.node import Node
from dengine_sm.rpc import _unix

MOST_BYTES = 256 << 20
"""Of a message on the private sockets: as much as a client takes."""
_SIZE, _HEAD = Struct(">I"), Struct(">IB")
_CHUNK_BYTES = 1 << 16
_NO_SIGNAL = getattr(socket, "MSG_NOSIGNAL", 0)
"""A program may have asked to die of SIGPIPE."""


class _Answer(IntEnum):
    APPLIED, REJECTED, NOT_RUN, UNKNOWN = range(4)


class CommandSocketError(Exception):
    """A command has no result."""

    def __init__(self, reason: str = "", *, is_known: bool) -> None:
        self.reason, self.is_known = reason, is_known
        """Whether it has certainly not run."""


class CommandClient:
    """A caller's end; it connects when it is used."""

    def __init__(self, path: str, timeout_s: float) -> None:
        self._path, self._timeout_s = path, timeout_s
        self._socket: socket.socket | None = None
        self.session = self.sequence = 0

    def connect(self) -> bool:
        """Return False if there is no host, or one of an earlier release."""
        if self._socket is None:
            try:
                connection = _unix.connect(self._path)
            except OSError as exc:
                raise_interruption(exc)
                return False
            connection.settimeout(self._timeout_s)
            self._socket = connection
        return True

    def close(self) -> None:
        """Disconnect."""
        connection, self._socket = self._socket, None
        if connection is not None:
            connection.close()

    def send(self, command: bytes) -> ApplyResult:
        """Run a command, after `connect`; raise `CommandSocketError` if there is no result."""
        # Taken, so that no later command gets the answer to one that was interrupted.
        connection, self._socket, is_sent = self._socket, None, False
        if connection is None or len(command) > MOST_BYTES:
            self._socket = connection
            raise CommandSocketError(is_known=True)
        try:
            connection.sendall(_SIZE.pack(len(command)) + command, _NO_SIGNAL)
            is_sent = True
            data = _read(connection, b"", _HEAD.size)
            size, outcome = _HEAD.unpack_from(data)
            value = _read(connection, data, _HEAD.size + size)[_HEAD.size :]
        except BaseException as exc:
            connection.close()
            if not isinstance(exc, OSError):
                raise
            raise_interruption(exc)
            raise CommandSocketError("the node has stopped", is_known=not is_sent) from exc
        self._socket = connection
        if outcome > _Answer.REJECTED:
            raise CommandSocketError(
                value.decode(errors="replace"), is_known=outcome == _Answer.NOT_RUN
            )
        return ApplyResult(0, Outcome.REJECTED if outcome else Outcome.APPLIED, value or None)


def _read(connection: socket.socket, begun: bytes, size: int) -> bytes:
    parts, size = [begun], size - len(begun)
    while size > 0:
        if not (part := connection.recv(_CHUNK_BYTES)):
            raise ConnectionResetError("the host has stopped")
        parts.append(part)
        size -= len(part)
    return b"".join(parts)


class CommandServer(asyncio.Protocol):
    """The host's end.

    Args:
        node: runs the commands.
        ends: has it while it is connected.
    """

    def __init__(self, node: Node, ends: set[asyncio.Transport]) -> None:
        self._node, self._ends, self._data = node, ends, bytearray()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._ends.add(self._transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._ends.discard(self._transport)

    def data_received(self, data: bytes) -> None:
        self._data += data
        if len(self._data) < _SIZE.size:
            return
        (size,) = _SIZE.unpack_from(self._data)
        if size > MOST_BYTES:
            self._transport.abort()
        elif len(self._data) >= _SIZE.size + size:
            command, self._data = bytes(memoryview(self._data)[_SIZE.size :]), bytearray()
            try:
                self._node.submit(command).add_done_callback(self._answer)
            except (TypeError, DEngineError):
                self._write(_Answer.NOT_RUN)

    def _answer(self, done: asyncio.Future[ApplyResult]) -> None:
        try:
            result = done.result()
        except (NotRunningError, CommitLogError):
            self._write(_Answer.NOT_RUN)
        except (Exception, asyncio.CancelledError) as exc:
            self._write(_Answer.UNKNOWN, str(exc).encode(errors="replace"))
        else:
            self._write(_Answer.APPLIED if result.succeeded else _Answer.REJECTED, result.value)

    def _write(self, outcome: _Answer, value: bytes | None = None) -> None:
        if not self._transport.is_closing():
            self._transport.write(_HEAD.pack(len(value or b""), outcome) + (value or b""))
