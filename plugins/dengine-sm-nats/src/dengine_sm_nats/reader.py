"""Reads a stream in order, even while servers fail.

A consumer reads one server's copy of the stream, and dies with that server. When the consumer falls
silent, or its copy lacks a message (a *hole*), the reader makes another consumer, on a server that
the cluster picks at random.
"""

from __future__ import annotations

import asyncio
import json
import logging
import secrets
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress

import attrs
from nats.aio.msg import Msg
from nats.aio.subscription import Subscription
from nats.js.api import AckPolicy, ConsumerConfig, DeliverPolicy, Header, StreamInfo
from nats.js.errors import APIError

from dengine_sm.errors import CorruptionError, DataLossError
from dengine_sm.log.contract import PurgedError
from dengine_sm.log.store import StoreUnavailableError
from dengine_sm_nats._formats import identity_of
from dengine_sm_nats.servers import FAILURES, Servers, translated

_HEARTBEAT_S = 0.2
_SILENCE_S = 0.5, 3.0
"""The shortest and the longest silence after which a consumer is replaced.

The limit doubles for as long as replacing the consumer does not help.
"""
_KEY = Header.MSG_ID.value
_MOST_BYTES_REQUESTED = 4 << 20
_MOST_HOLES = 12
"""How many consumers may lack a message before it counts as lost.

If one of three servers has a bad copy, the chance that all these consumers are placed on that
server is one in half a million.
"""

logger = logging.getLogger("dengine_sm.nats")


@attrs.frozen
class Message:
    """A message of a stream."""

    sequence: int
    subject: str
    data: bytes
    stored_ms: int = 0
    """When the message was stored, by the leader's wall clock; the same on every server."""
    reply: str = ""
    """The reply subject of the message's delivery, which has the time of storing in nanoseconds."""
    message_id: str = ""
    """The header `Nats-Msg-Id`; a node sends the key of its record there, in hex digits."""

    @property
    def key(self) -> int:
        """The `Record.key` of the message; 0 if it has none, as that of another program."""
        is_key = self.message_id and not self.message_id.strip("0123456789abcdef")
        return int(self.message_id, 16) if is_key else 0

    @property
    def position(self) -> int:
        """The sequence, by the name that a `Record` has for it."""
        return self.sequence

    @property
    def kind(self) -> str:
        """The `Record.kind` of the message, which is the second part of its subject.

        A node begins its own subject for commands with an empty message without a key. That message
        has the kind `"barrier"`, since it holds no commands.
        """
        kind = self.subject.split(".")[1]
        return "barrier" if kind == "log" and not (self.data or self.message_id) else kind

    @property
    def stored_ns(self) -> int:
        """When the message was stored, in nanoseconds and without the rounding of `stored_ms`."""
        tokens = self.reply.split(".")
        return int(tokens[7 if len(tokens) < 11 else 9])


class Reader:
    """Reads one stream from a sequence on.

    Args:
        servers: an open connection.
        stream: the stream's description from the time when it was opened.
        next_sequence: the sequence of the first message to read.
        name: the name of this node; the `nats` tools show it with the consumer.
        address: where clients reach this node, if they do; other nodes read it from the consumer.
    """

    def __init__(
        self,
        servers: Servers,
        stream: StreamInfo,
        next_sequence: int,
        name: str,
        address: str = "",
    ) -> None:
        self.next_sequence = next_sequence
        self._servers = servers
        self._stream = str(stream.config.name)
        self._identity = identity_of(stream)
        self._name = name
        self._address = address

        self._arrived: list[Msg] = []
        self._woken: asyncio.Future[None] | None = None
        self._subscription: Subscription | None = None
        self._consumer = ""
        """The name of the consumer that was requested last."""
        self._server: str | None = None
        self._made_for: tuple[str, str, int] | None = None
        """The node's name and address, and `Link.losses`, when the consumer was made.

        It is None if there is no usable consumer.
        """
        self._is_checked = False
        self._wanted = 0
        """How many more messages the consumer may send."""
        self._ahead = 0
        """The sequence of a message that arrived instead of the expected one; otherwise 0."""
        self._holes = 0
        self._silence_s = _SILENCE_S[0]
        self._end: Exception | None = None
        self._is_closed = False

    def close(self, error: Exception | None = None) -> None:
        """Stop reading; `batches` then ends, and raises `error` if one is given."""
        self._is_closed = True
        self._end = error
        self._wake()

    def announce(self, address: str, name: str | None = None) -> None:
        """Change the address, and optionally the name, that the other nodes see for this node.

        The consumer carries both, so the next `attach` replaces it if they have changed.
        """
        self._address = address
        self._name = name or self._name

    async def batches(self) -> AsyncGenerator[list[Message]]:
        """Yield what `read` returns until the reader is closed, and retry a read that fails."""
        try:
            while not self._is_closed:
                what = f"read the stream {self._stream!r}"
                if messages := await self._servers.retry.call(what, self.read, may_be_long=True):
                    yield messages
        finally:
            await self.release()
        if self._end is not None:
            raise self._end

    async def read(self, check: Callable[[], Awaitable[None]] | None = None) -> list[Message]:
        """Return the next messages, in order and without a gap.

        The list may be empty, as when the consumer has only sent a heartbeat.

        Args:
            check: called before anything is taken from a new consumer.

        Raises:
            StoreUnavailableError: the consumer has failed; the next call makes another one.
            PurgedError: the next message was purged.
            CorruptionError: no server has the next message.
            DataLossError: the stream was deleted and recreated.
        """
        try:
            with translated():
                await self.attach()
                if not self._is_checked:
                    await self._check_stream()
                    if check is not None:
                        await check()
                    self._is_checked = True
                return await self._receive()
        except StoreUnavailableError as exc:
            level = logging.INFO if self._made_for and self._is_checked else logging.DEBUG
            logger.log(level, "reading on from another consumer: %s", exc)
            self._made_for = None
            raise

    async def attach(self) -> None:
        """Make a consumer, unless there is a usable one.

        The consumer carries this node's name and address, and so shows the node to the others.
        """
        client = self._servers.client
        wanted = self._name, self._address, client.losses
        if self._made_for == wanted:
            return

        client.require_connection()
        await self.release()
        self._wanted = self._ahead = 0
        self._arrived = arrived = []
        self._consumer = secrets.token_hex(8)
        self._is_checked = False

        async def take(message: Msg) -> None:
            arrived.append(message)
            self._wake()

        self._subscription = await client.subscribe(
            client.new_inbox(), cb=take, pending_msgs_limit=-1, pending_bytes_limit=-1
        )
        config = ConsumerConfig(
            name=self._consumer,
            description=self._name,
            metadata={"address": self._address, "position": str(self.next_sequence - 1)},
            deliver_policy=DeliverPolicy.BY_START_SEQUENCE,
            opt_start_seq=self.next_sequence,
            ack_policy=AckPolicy.NONE,
            mem_storage=True,
            num_replicas=1,
            inactive_threshold=10.0,  # seconds after which the servers delete it
        )
        try:
            consumer = await self._servers.js.add_consumer(self._stream, config)
        except APIError as exc:
            # Even a limit on the number of consumers is worth a retry, because the consumers of
            # nodes that are gone expire.
            text = f"cannot make a consumer: {exc.description or 'no server answered'}"
            raise StoreUnavailableError(text, is_in_doubt=False) from exc

        self._server = consumer.cluster.leader if consumer.cluster else None
        self._made_for = wanted

    async def release(self) -> None:
        """Ask the servers to delete the consumer.

        This does not wait for an answer, because the consumer's server may be gone.
        """
        consumer = self._consumer
        subscription = self._subscription
        client = self._servers.client
        self._consumer = ""
        self._subscription = None
        self._made_for = None
        with suppress(*FAILURES):
            if subscription is not None:
                await subscription.unsubscribe()
                subject = f"$JS.API.CONSUMER.DELETE.{self._stream}.{consumer}"
                await client.publish(subject, reply=subscription.subject)

    async def _check_stream(self) -> None:
        info = await self._servers.js.stream_info(self._stream)
        if identity_of(info) != self._identity:
            raise DataLossError(f"the stream {self._stream!r} was deleted and recreated")
        if info.state.first_seq > self.next_sequence:
            missing = f"messages {self.next_sequence} to {info.state.first_seq - 1}"
            raise PurgedError(f"{missing} of the stream were purged")

    def _wake(self) -> None:
        if self._woken is not None and not self._woken.done():
            self._woken.set_result(None)

    async def _receive(self) -> list[Message]:
        if self._is_closed:
            return []
        if self._ahead:
            self._on_hole()
        if not self._wanted:
            await self._request()

        if not (self._arrived or self._is_closed):
            self._woken = asyncio.get_running_loop().create_future()
            if not await self._servers.client.wait(self._woken, self._silence_s):
                self._silence_s = min(2 * self._silence_s, _SILENCE_S[1])
                raise StoreUnavailableError("the consumer has fallen silent", is_in_doubt=False)

        arrived = self._arrived[:]
        self._arrived[:] = []
        messages = []
        for msg in arrived:
            headers = msg.headers or {}
            if status := headers.get("Status"):
                if status != "100" and not self._note_end(status, headers):
                    break
                continue

            metadata = msg.metadata
            sequence = metadata.sequence.stream
            if sequence != self.next_sequence:
                self._ahead = sequence
                break

            stored_ms = int(metadata.timestamp.timestamp() * 1000)
            key = headers.get(_KEY, "")
            messages.append(Message(sequence, msg.subject, msg.data, stored_ms, msg.reply, key))
            self.next_sequence += 1
            self._wanted -= 1
            self._holes = 0
            self._silence_s = _SILENCE_S[0]

        if self._made_for is None and not messages:
            raise StoreUnavailableError("the consumer has ended", is_in_doubt=False)
        return messages

    def _note_end(self, status: str, headers: dict[str, str]) -> bool:
        """Note that a pull request has ended, and tell whether the consumer accepts another."""
        self._wanted = 0
        is_over = headers.get("Description") in ("Server Shutdown", "Leadership Change")
        if is_over or "Nats-Pending-Messages" not in headers:
            logger.debug("the consumer has ended, with status %s", status)
            self._made_for = None
        return self._made_for is not None

    async def _request(self) -> None:
        """Ask for the next messages."""
        assert self._subscription is not None
        client = self._servers.client
        self._wanted = 1000
        request = {
            "batch": self._wanted,
            "max_bytes": max(_MOST_BYTES_REQUESTED, client.max_payload + (64 << 10)),
            "expires": 30 * 10**9,
            "idle_heartbeat": int(_HEARTBEAT_S * 1e9),
        }
        subject = f"$JS.API.CONSUMER.MSG.NEXT.{self._stream}.{self._consumer}"
        await client.publish(subject, json.dumps(request).encode(), self._subscription.subject)

    def _on_hole(self) -> None:
        """Raise an error for messages that this server's copy lacks, or whose delivery was lost.

        The next read uses another consumer, unless too many consumers have lacked the messages.
        """
        missing = f"messages {self.next_sequence} to {self._ahead - 1} of the stream"
        self._holes += 1
        if self._holes > _MOST_HOLES:
            raise CorruptionError(
                f"no reachable server has {missing}: bring back the servers that are "
                "down; if none has them, a node with an empty data directory starts from the "
                "newest snapshot"
            )

        server = self._server
        if self._holes > 1:
            logger.warning(
                "server %s lacks %s; if it says so again while all others are current, stop it, "
                "move its store aside and start it: it copies the others",
                server,
                missing,
            )

        raise StoreUnavailableError(f"server {server} did not deliver {missing}", is_in_doubt=False)
