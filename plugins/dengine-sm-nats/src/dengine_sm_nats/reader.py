"""Reads a stream in order, whatever becomes of the servers.

A consumer reads one server's copy of the stream, and dies with it. When it falls silent, or its
copy lacks a message, another one is made, on a server that the cluster draws.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import AsyncGenerator
from contextlib import suppress

import attrs
from nats.aio.msg import Msg
from nats.js.api import AckPolicy, ConsumerConfig, ConsumerInfo, DeliverPolicy, StreamInfo

from dengine_sm.errors import CommitLogError, CorruptionError, DataLossError
from dengine_sm.log.contract import PurgedError
from dengine_sm_nats.servers import FAILURES, Servers

_SILENCE_S = 3.0
_PAUSE_S = 0.1
_MOST_BYTES_REQUESTED = 64 << 20
_MOST_HOLES = 12
"""Consumers that may lack a message before it counts as lost. With one bad copy of three, all of
them reading that one has a chance of one in half a million."""

logger = logging.getLogger("dengine_sm.nats")


@attrs.frozen
class Message:
    """A message of a stream."""

    sequence: int
    subject: str
    data: bytes
    stored_ms: int = 0
    """When, by the wall clock of the server that led then; the same on every server."""
    reply: str = ""
    """The reply subject of its delivery, which has that time in nanoseconds."""


class _RestartError(Exception):
    """This consumer is of no more use."""


class Reader:
    """Reads one stream from a sequence on.

    Args:
        servers: connected.
        stream: as it was when it was opened.
        next_sequence: of the first message wanted.
        name: of this node; the `nats` tools show it with the consumer.
        address: where clients reach this node, if they do; other nodes read it there, too.
    """

    def __init__(
        self,
        servers: Servers,
        stream: StreamInfo,
        next_sequence: int,
        name: str,
        address: str = "",
    ) -> None:
        self._address = address
        self._servers = servers
        self._stream = stream
        self._next = next_sequence
        self._name = name
        self._arrived: asyncio.Queue[Msg | None] = asyncio.Queue()
        self._wanted = 0
        """Messages that the consumer still may send."""
        self._ahead = 0
        """Sequence of a message that arrived instead of the next one."""
        self._holes = 0
        self._is_stuck = False
        """Whether a consumer has failed since the last message."""
        self._end: Exception | None = None
        self._is_closed = False

    def close(self, error: Exception | None = None) -> None:
        """End the reading, with an error if there is one."""
        self._is_closed, self._end = True, error
        self._arrived.put_nowait(None)

    def announce(self, address: str) -> None:
        """Switch to a consumer that has another address."""
        self._address = address
        self._arrived.put_nowait(None)

    async def batches(self) -> AsyncGenerator[list[Message]]:
        """Yield what arrives, in order and without a gap, until the reader is closed.

        Raises:
            PurgedError: the next message was purged.
            CorruptionError: no server has the next message.
            DataLossError: the stream was deleted and recreated.
            CommitLogError: the connection is closed for good, as after other credentials.
        """
        client = self._servers.client
        while not self._is_closed:
            self._arrived = asyncio.Queue()
            self._wanted = self._ahead = 0
            inbox = client.new_inbox()
            try:
                subscription = await client.subscribe(
                    inbox, cb=self._arrived.put, pending_msgs_limit=-1, pending_bytes_limit=-1
                )
                try:
                    address = self._address
                    consumer = await self._make_consumer()
                    while not self._is_closed and address == self._address:
                        if messages := await self._receive(consumer, inbox):
                            yield messages
                    if not self._is_closed:
                        name = str(self._stream.config.name)
                        await self._servers.js.delete_consumer(name, consumer.name)
                finally:
                    with suppress(*FAILURES):
                        await subscription.unsubscribe()
            except (_RestartError, *FAILURES) as exc:
                if client.is_closed and not self._is_closed:
                    raise CommitLogError(f"the servers have refused this node: {exc!r}") from exc
                level = logging.DEBUG if self._is_stuck else logging.INFO
                logger.log(level, "reading on from another consumer: %r", exc)
                self._is_stuck = True
                await asyncio.sleep(_PAUSE_S)
        if self._end is not None:
            raise self._end

    async def _make_consumer(self) -> ConsumerInfo:
        name = str(self._stream.config.name)
        info = await self._servers.js.stream_info(name)
        if info.created != self._stream.created:
            raise DataLossError(f"the stream {name!r} was deleted and recreated")
        if info.state.first_seq > self._next:
            raise PurgedError(
                f"messages {self._next} to {info.state.first_seq - 1} of the stream were purged"
            )
        config = ConsumerConfig(
            description=self._name,
            metadata={"address": self._address},
            deliver_policy=DeliverPolicy.BY_START_SEQUENCE,
            opt_start_seq=self._next,
            ack_policy=AckPolicy.NONE,
            mem_storage=True,
            num_replicas=1,
            inactive_threshold=10.0,  # seconds after which the servers delete it
        )
        return await self._servers.js.add_consumer(name, config)

    async def _receive(self, consumer: ConsumerInfo, inbox: str) -> list[Message]:
        """Return the next messages, none when something else has arrived."""
        if self._ahead:
            self._on_hole(consumer)
        if not self._wanted:
            await self._request(consumer.name, inbox)
        async with asyncio.timeout(_SILENCE_S):  # there is a heartbeat every second
            arrived = [await self._arrived.get()]
        while not self._arrived.empty():
            arrived.append(self._arrived.get_nowait())
        messages = []
        for msg in arrived:
            if msg is None:
                break
            if status := (msg.headers or {}).get("Status"):
                if "Nats-Pending-Messages" in (msg.headers or {}):  # the request has ended
                    self._wanted = 0
                elif status != "100":
                    raise _RestartError(f"the consumer has ended, with status {status}")
                continue
            metadata = msg.metadata
            sequence = metadata.sequence.stream
            if sequence != self._next:
                self._ahead = sequence
                break
            stored_ms = int(metadata.timestamp.timestamp() * 1000)
            messages.append(Message(sequence, msg.subject, msg.data, stored_ms, msg.reply))
            self._next += 1
            self._wanted -= 1
            self._holes, self._is_stuck = 0, False
        return messages

    async def _request(self, consumer: str, inbox: str) -> None:
        """Ask for the next messages."""
        self._wanted = 1000
        second = 1_000_000_000
        request = {
            "batch": self._wanted,
            "max_bytes": _MOST_BYTES_REQUESTED,
            "expires": 30 * second,
            "idle_heartbeat": second,
        }
        subject = f"$JS.API.CONSUMER.MSG.NEXT.{self._stream.config.name}.{consumer}"
        await self._servers.client.publish(subject, json.dumps(request).encode(), inbox)

    def _on_hole(self, consumer: ConsumerInfo) -> None:
        """Read on elsewhere: this copy lacks messages, or their delivery was lost."""
        missing = f"messages {self._next} to {self._ahead - 1} of the stream"
        self._holes += 1
        if self._holes > _MOST_HOLES:
            raise CorruptionError(
                f"no reachable server has {missing}: bring back the servers that are "
                "down; if none has them, a node with an empty data directory starts from the "
                "newest snapshot"
            )
        server = consumer.cluster.leader if consumer.cluster else None
        if self._holes > 1:
            logger.warning(
                "server %s lacks %s; if it says so again, stop it, delete its store and start it: "
                "it copies the others",
                server,
                missing,
            )
        raise _RestartError(f"server {server} did not deliver {missing}")
