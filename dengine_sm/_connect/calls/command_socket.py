"""The command socket, on which the other workers of a directory call the primary worker.

Each message has these parts, in order. A size takes four bytes, and an outcome takes one.

    request   size of the payload, the payload
    answer    size of the value, an outcome from `Answer`, the value

A connection carries one request at a time, and each request is one attempt. The socket of
`_connect/application/feed.py` has the same framing.

The payload of a batch of commands is `Sender.socket_prefix`, and then a CBOR array of the commands.
The answer has an item for each command: `[is_refusal, index, outcome, value]`, or an error as
`[code, is_known, text]`. If there are errors and all are lasting, the outcome of the whole answer
is `REJECTED`. A `Machine` may answer only the first commands of a batch, and the caller then asks
for the next items with an empty batch.

A query has the highest bit of its size set. The next bit lets a query skip the read barrier.
What the machine returns or raises is the answer's value. After any other failure the outcome is
`NOT_RUN`, and the caller repeats the query over gRPC, which carries the error's code.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Sequence
from contextlib import suppress
from enum import IntEnum
from struct import Struct
from typing import Any, TypeAlias, cast

from dengine_sm._base.codec import decode, encode
from dengine_sm._base.system.signals import raise_interruption
from dengine_sm._rpc import _unix
from dengine_sm.contract import ApplyResult, Outcome
from dengine_sm.errors import ClientError, ProposalOutcomeUnknown
from dengine_sm.node import Node
from dengine_sm.node._state.session_table import Refusal

MOST_BYTES = 256 << 20
"""The largest message on the private sockets; a `Client` accepts the same size."""
SIZE = Struct(">I")
_HEAD = Struct(">IB")
QUERY_BIT = 1 << 31
_STALE_BIT = 1 << 30
NO_SIGNAL = getattr(socket, "MSG_NOSIGNAL", 0)
"""The flag of `send` that suppresses SIGPIPE, which could kill the program; 0 where it is missing.
"""
CHUNK_BYTES = 1 << 16
_OUTCOMES = {outcome.value: outcome for outcome in Outcome}

Outcomes: TypeAlias = Sequence[ApplyResult | Exception]
"""The result or the error of one attempt, for each command of a batch."""


class Answer(IntEnum):
    """The outcome of a request, as the socket carries it."""

    APPLIED, REJECTED, NOT_RUN, UNKNOWN = range(4)


class CommandClient:
    """A caller's end of the command socket or the feed socket; it connects when it is used."""

    def __init__(self, path: str, timeout_s: float) -> None:
        self._path = path
        self._timeout_s = timeout_s
        self._socket: socket.socket | None = None
        self._asking: socket.socket | None = None
        """The socket on which the last request was sent, if that request was a query; otherwise
        None. `interrupt_query` shuts this socket down, and so never interrupts a command.
        """

    def interrupt_query(self) -> None:
        """Make a query fail at once, if another thread waits for its answer on this connection."""
        if (connection := self._asking) is not None:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Disconnect."""
        connection, self._socket = self._socket, None
        if connection is not None:
            connection.close()

    def send(
        self,
        command: bytes,
        timeout_s: float | None = None,
        *,
        is_query: bool = False,
        may_be_stale: bool = False,
    ) -> ApplyResult | None:
        """Send one request and return its answer; return None if the request has certainly not run.

        The result is also None if there is no primary worker. For a query, it is also None if the
        primary worker could not answer. A `timeout_s` replaces the timeout of the present
        connection.

        Raises:
            ProposalOutcomeUnknown: the command was sent, and no result has arrived.
        """
        if len(command) > MOST_BYTES:
            return None

        # The socket is put back only after the answer. If a signal interrupts this command, the
        # next one connects again, and so cannot receive this command's answer.
        connection, self._socket = self._socket, None
        is_sent = False
        try:
            if connection is None:
                connection = _unix.connect(self._path)
                connection.settimeout(self._timeout_s)

            if timeout_s is not None and timeout_s != connection.gettimeout():
                connection.settimeout(timeout_s)

            self._asking = connection if is_query else None
            query_bit = QUERY_BIT if is_query else 0
            stale_bit = _STALE_BIT if may_be_stale else 0
            head = SIZE.pack(len(command) | query_bit | stale_bit)
            connection.sendall(head + command, NO_SIGNAL)
            is_sent = True

            data = _read(connection, b"", _HEAD.size)
            size, outcome = _HEAD.unpack_from(data)
            value = _read(connection, data, _HEAD.size + size)[_HEAD.size :]
        except BaseException as exc:
            if connection is not None:
                connection.close()
            if not isinstance(exc, OSError):
                raise
            raise_interruption(exc)
            if is_sent:
                state = "does not answer" if isinstance(exc, TimeoutError) else "has stopped"
                raise ProposalOutcomeUnknown(f"the node {state}") from exc
            return None

        self._socket = connection
        if outcome <= Answer.REJECTED:
            return ApplyResult(0, Outcome.REJECTED if outcome else Outcome.APPLIED, value or None)
        if outcome == Answer.NOT_RUN:
            return None

        raise ProposalOutcomeUnknown(value.decode(errors="replace"))


def _read(connection: socket.socket, begun: bytes, size: int) -> bytes:
    parts = [begun]
    size = size - len(begun)
    while size > 0:
        if not (part := connection.recv(CHUNK_BYTES)):
            raise ConnectionResetError("the primary worker has stopped")
        parts.append(part)
        size -= len(part)
    return b"".join(parts)


class SocketPool:
    """The connections that callers borrow to use a private socket from their own threads."""

    def __init__(self, path: str, timeout_s: float, count: int) -> None:
        self._path = path
        self._timeout_s = timeout_s
        self._sockets = [CommandClient(path, timeout_s) for _ in range(count) if path]
        self._idle = [*self._sockets]
        self._is_closed = False

    @property
    def is_in_use(self) -> bool:
        """Whether a caller has borrowed a connection."""
        return len(self._idle) < len(self._sockets)

    def take(self) -> CommandClient | None:
        """Borrow a connection, or return None if all of them are in use."""
        try:
            # The list is not tested first, because another thread could empty it after the test.
            return self._idle.pop()
        except IndexError:
            return None

    def take_or_add(self) -> CommandClient:
        """Borrow a connection; the pool grows if all of them are in use."""
        if (client := self.take()) is None:
            client = CommandClient(self._path, self._timeout_s)
            self._sockets.append(client)
        return client

    def put_back(self, client: CommandClient) -> None:
        """Return a borrowed connection."""
        self._idle.append(client)
        if self._is_closed:  # the pool was closed while this caller was using the connection
            client.close()

    def close(self) -> None:
        """Close all connections, which fails the queries that still wait for an answer."""
        self._is_closed = True
        for client in self._sockets:
            client.interrupt_query()
            client.close()


def send_batch(client: CommandClient, prefix: bytes, commands: Sequence[bytes]) -> Outcomes | None:
    """Send commands to the primary worker once, and block until it has answered.

    The result is None if it is certain that none of the commands has run, as when there is no
    primary worker.
    """
    try:
        answer = client.send(prefix + encode([*map(bytes, commands)]))
    except ProposalOutcomeUnknown as exc:
        return [exc] * len(commands)

    if answer is None:
        return None

    outcomes: list[ApplyResult | Exception] = []
    for item in decode(answer.value or b""):
        if len(item) == 3:
            error = ClientError(item[2].decode(), code=item[0], outcome_known=item[1])
            error.is_lasting = not answer.succeeded
            outcomes.append(error)
        else:
            is_refusal, index, outcome, value = item
            result_class = Refusal if is_refusal else ApplyResult
            outcomes.append(result_class(index, _OUTCOMES[outcome], value))

    return outcomes


class CommandServer(asyncio.Protocol):
    """The primary worker's end of one connection to its socket; a subclass runs the requests.

    Args:
        node: runs the commands.
        transports: the open connections, which the primary worker closes when it stops.
    """

    def __init__(self, node: Node, transports: set[asyncio.Transport]) -> None:
        self._node = node
        self._transports = transports
        self._data = bytearray()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._transports.add(self._transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._transports.discard(self._transport)

    def data_received(self, data: bytes) -> None:
        self._data += data
        if len(self._data) < SIZE.size:
            return

        is_query, size = divmod(SIZE.unpack_from(self._data)[0], QUERY_BIT)
        may_be_stale = 0
        if is_query:
            may_be_stale, size = divmod(size, _STALE_BIT)

        if size > MOST_BYTES:
            self._transport.abort()
        elif len(self._data) >= SIZE.size + size:
            command = bytes(memoryview(self._data)[SIZE.size :])
            self._data = bytearray()
            if is_query:
                self._ask(command, bool(may_be_stale))
            else:
                self._run(command)

    def _run(self, command: bytes) -> None:
        """Begin to run a command; `_write` sends its answer."""
        raise NotImplementedError

    def _ask(self, query: bytes, may_be_stale: bool) -> None:
        """Begin to answer a query; a subclass that can run queries overrides this.

        This implementation replies `NOT_RUN`, so that the caller sends the query over gRPC instead.
        """
        self._write(Answer.NOT_RUN)

    def write_outcomes(self, outcomes: Outcomes) -> None:
        """Answer a batch of commands; `send_batch` reads the answer."""
        items: list[Any] = []
        lasting_flags: set[bool] = set()
        for outcome in outcomes:
            if isinstance(outcome, ApplyResult):
                value = None if outcome.value is None else bytes(outcome.value)
                items.append(
                    [isinstance(outcome, Refusal), outcome.index, outcome.outcome.value, value]
                )
            else:
                assert isinstance(outcome, ClientError)
                items.append(
                    [outcome.code, outcome.outcome_known, str(outcome).encode(errors="replace")]
                )
                lasting_flags.add(outcome.is_lasting)

        self._write(Answer.REJECTED if lasting_flags == {True} else Answer.APPLIED, encode(items))

    def _write(self, outcome: Answer, value: bytes | None = None) -> None:
        if not self._transport.is_closing():
            self._transport.write(framed(outcome, value))


def query_answer(value: bytes | None, *, succeeded: bool) -> tuple[Answer, bytes | None]:
    """Return the answer for a query's result, or `NOT_RUN` if that result is too large."""
    if value is not None and len(value) >= MOST_BYTES:
        return Answer.NOT_RUN, None
    return Answer.APPLIED if succeeded else Answer.REJECTED, value


def framed(outcome: Answer, value: bytes | None) -> bytes:
    """Encode an answer for the socket: the size of the value, the outcome, and the value."""
    return _HEAD.pack(len(value or b""), outcome) + (value or b"")
