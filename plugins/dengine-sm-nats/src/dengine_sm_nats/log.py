"""The commit log `nats`: a JetStream stream that every node follows by itself.

The servers order and store the messages that `counting.py` describes. The term of all entries is
the second in which the stream was made, so that a recreated stream is another log.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import secrets
import socket
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing, suppress
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nats.aio.msg import Msg
from nats.js.api import ConsumerInfo, StreamInfo
from nats.js.errors import NotFoundError

from dengine_sm.clock import LogClock
from dengine_sm.codec import decode, encode
from dengine_sm.contract import LogId, SnapshotMetadata
from dengine_sm.errors import (
    CommitLogError,
    DataLossError,
    DEngineError,
    NotRunningError,
    ProposalOutcomeUnknown,
    StorageError,
)
from dengine_sm.files import make_directory, read_file, write_file
from dengine_sm.log.contract import Batch, Committed, PurgedError, SnapshotMark
from dengine_sm_nats._formats import LOG, is_from_first_release, unknown_format
from dengine_sm_nats.counting import Counting, Position, pack_commands, pack_state
from dengine_sm_nats.options import NatsLogOptions
from dengine_sm_nats.reader import Reader
from dengine_sm_nats.servers import FAILURES, InDoubtError, Servers
from dengine_sm_nats.snapshots import Published, SnapshotBoard

if TYPE_CHECKING:
    from dengine_sm.node.host import MachineSource

_OVERHEAD_BYTES = 16 << 10
"""More than what a message has beside its commands."""


class NatsLog:
    """A `SharedCommitLog` on a JetStream stream.

    Args:
        directory: keeps this node's name.
        options: see `NatsLogOptions`.
    """

    is_shared = True

    def __init__(self, directory: Path, options: NatsLogOptions | None = None) -> None:
        self._directory = directory
        self._options = options or NatsLogOptions()
        self._name = self._options.stream
        self._is_open = False
        self._published: list[Published] = []
        self._fetched: SnapshotMetadata | None = None
        self._reader: Reader | None = None
        self._address = ""
        self._source: MachineSource | None = None
        self._sent: dict[int, Batch] = {}
        """Batches that were sent and not read back, by number."""
        self._room_until = -math.inf
        """When this many bytes were read, the stream may be full."""
        self._numbers = count(secrets.randbits(62))
        self._lane: tuple[str, int] | None = None
        """A subject that only this node uses, and the sequence of the last message there."""

    # Life

    def use_machine(self, source: MachineSource) -> None:
        """Take the node's state machine, which a migration replays the old entries into."""
        self._source = source

    async def open(self, clock: LogClock, *, is_new: bool) -> None:
        """Connect, and find or make the stream."""
        self._clock = clock
        self._progress = asyncio.Condition()
        self._turn = asyncio.Lock()
        self._servers = Servers(self._options)
        self._sent.clear()
        self._is_open = True
        try:
            await self._servers.open()
            self._board = SnapshotBoard(self._servers, self._options)
            await self._board.refuse_unknown()
            created, read = await asyncio.to_thread(self._known_stream)
            await self._migrate(created)
            self._stream = await self._servers.open_stream(
                self._name, self._options.max_bytes, created=created, read=read
            )
            self._node = await asyncio.to_thread(_node_name, self._directory / "NODE")
            if not created:
                await asyncio.to_thread(self._note_stream, 0)
            elif created != str(self._stream.created):
                raise self._foreign("this node's data")
            await self._board.open()
            self._published = await self._board.published()
            if is_from_first_release(self._stream.config) and not self._published:
                raise CommitLogError(  # servers that had just started did not know the stream yet
                    f"the stream {self._name!r} of release d706cf8 is not migrated; start again"
                )
            await self._share_time()
        except BaseException:
            await self.close()
            raise
        self._count_from(self._starts()[0], 0)

    async def _migrate(self, created: str) -> None:
        """Migrate a stream of the first release, and refuse its directories on any other."""
        is_old = (self._directory / "IDENTITY").exists()
        with suppress(NotFoundError):
            info = await self._info()
            is_old |= is_from_first_release(info.config) and created in ("", str(info.created))
        if is_old:
            from dengine_sm_nats._migration import Migration

            await Migration(
                self._servers,
                self._board,
                self._options,
                self._directory,
                self._clock,
                self._source,
            ).run()

    def _known_stream(self) -> tuple[str, int]:
        """Return when the stream was made, and what was read: a state in memory does not tell."""
        path = self._directory / "STREAM"
        if not path.exists():
            return "", 0
        match decode(read_file(path)):
            case [str(created), int(read)]:
                return created, read
            case other:
                raise unknown_format(str(path), other, LOG.name)

    def _note_stream(self, read: int) -> None:
        write_file(self._directory / "STREAM", encode([str(self._stream.created), read]))

    async def _share_time(self) -> None:
        """Take over the clock of a node that runs, and tell others ours.

        The newest entry may be old. If this node went on with its time, what has passed since
        would be lost, and keys would live longer.
        """
        subject = f"_time.{self._name}"

        async def tell(request: Msg) -> None:
            with suppress(*FAILURES):
                await request.respond(b"%d" % self._clock.elapsed_ms())

        with suppress(*FAILURES):  # no other node runs
            answer = await self._servers.client.request(subject, timeout=1)
            self._clock.observe(0, int(answer.data))
        await self._servers.client.subscribe(subject, cb=tell)

    async def close(self) -> None:
        """Disconnect; the follower ends."""
        if not self._is_open:
            return
        self._is_open = False
        if self._reader is not None:
            self._reader.close()
        async with self._progress:
            self._progress.notify_all()
        await self._servers.close()

    @property
    def term(self) -> int:
        """The term of all entries."""
        assert self._stream.created is not None
        return int(self._stream.created.timestamp())

    @property
    def cluster_id(self) -> int:
        """Derived from the stream's name and creation time, which all nodes see alike."""
        digest = hashlib.sha256(f"{self._name} {self._stream.created}".encode()).digest()
        return int.from_bytes(digest[:8], "big") >> 1 or 1

    @property
    def node_name(self) -> str:
        """Host and data directory, with some random digits that the directory keeps."""
        return self._node

    @property
    def max_append_bytes(self) -> int:
        """Most bytes of commands in one message."""
        return self._servers.client.max_payload - _OVERHEAD_BYTES

    @property
    def max_bytes(self) -> float:
        """Most bytes that the stream holds."""
        size_bytes = self._stream.config.max_bytes or -1
        return size_bytes if size_bytes > 0 else math.inf

    @property
    def first_index(self) -> int:
        """The oldest index from which the stream can be followed."""
        return self._starts()[-1].index + 1

    @property
    def last_log_id(self) -> LogId:
        """Id of the newest entry that was read."""
        index = self._counting.position.index
        return LogId(self.term, index) if index else LogId.ZERO

    def bytes_since(self, index: int) -> int:
        """Return about how many bytes the messages after an index take."""
        mark = self._counting.marks.get(index)
        return self._counting.read_bytes - (mark.bytes_before if mark else 0)

    def announce(self, address: str) -> None:
        """Tell it with this node's consumer."""
        self._address = address
        if self._reader is not None:
            self._reader.announce(address)

    # Appending

    async def append(self, batch: Batch) -> None:
        """Store commands as one message; they come back from `follow`."""
        number = next(self._numbers)
        try:
            await self._refuse(batch)
            async with self._turn:
                self._sent[number] = batch
                await self._store(pack_commands(number, self._clock.stamp(), batch.commands))
        except DEngineError as exc:
            self._sent.pop(number, None)
            batch.fail(ProposalOutcomeUnknown(str(exc)) if isinstance(exc, InDoubtError) else exc)
            return
        loop = asyncio.get_running_loop()
        loop.call_later(self._options.timeout_s, self._give_up, number)

    async def _refuse(self, batch: Batch) -> None:
        """Refuse what does not fit: the last eighth of the stream is for marks and barriers."""
        if not self._is_open:
            raise NotRunningError(f"the log {self._name!r} is closed; nothing was committed")
        if batch.size_bytes > self.max_append_bytes:
            raise CommitLogError(
                f"a command has {batch.size_bytes} bytes: the servers take {self.max_append_bytes} "
                "(max_payload in their configuration); nothing was committed"
            )
        await self._require_room()

    async def _require_room(self, *, of_reads: bool = False) -> None:
        """Refuse what does not fit.

        The last eighth of the stream is not for commands, and half of that not for reads either:
        a snapshot that makes room needs a mark.
        """
        reserve_bytes = self.max_bytes / 16 if of_reads else 0
        if self._counting.read_bytes < self._room_until + reserve_bytes:
            return
        room_bytes = await self._room_bytes()
        if room_bytes + reserve_bytes <= 0 and (published := await self._board.published()):
            await self._purge_up_to(published[0])  # else the one before is kept, too
            room_bytes = await self._room_bytes()
        if room_bytes + reserve_bytes <= 0:
            raise CommitLogError(
                f"the stream {self._name!r} is full, with {self.max_bytes} bytes; nothing was "
                "committed. The snapshot that is due now makes room"
            )
        self._room_until = self._counting.read_bytes + room_bytes

    async def _room_bytes(self) -> float:
        info = await self._info()
        self._stream.config.max_bytes = info.config.max_bytes  # operators may raise it
        return self.max_bytes * 7 / 8 - info.state.bytes

    async def _store(self, message: bytes) -> None:
        """Store a message exactly once, however often it has to be sent."""
        read = self._counting.position.sequence
        while True:
            if self._lane is None:
                subject = f"{self._name}.log.{secrets.token_hex(8)}"
                # Empty: when this message is purged, a late copy of it could be stored once more.
                self._lane = subject, await self._servers.store(subject, b"", after=0)
            (subject, last), self._lane = self._lane, None
            sequence = await self._servers.store(subject, message, after=last)
            if sequence > last:
                self._lane = subject, sequence
                self._refuse_loss(sequence, read)
                return
            # This node was idle for so long that its last message was purged.

    def _refuse_loss(self, sequence: int, read: int) -> None:
        """Stop if the stream has become shorter than what this node has read."""
        if sequence <= read:
            error = DataLossError(
                f"the stream {self._name!r} stores a new message as {sequence}, but this node has "
                f"read {read}: the servers have lost what was acknowledged"
            )
            if self._reader is not None:
                self._reader.close(error)
            raise error

    def _give_up(self, number: int) -> None:
        if batch := self._sent.pop(number, None):
            text = "the command is committed and will be applied, but no server delivers it"
            batch.fail(ProposalOutcomeUnknown(text))

    # Reading

    async def follow(self, first_index: int) -> AsyncGenerator[Committed | SnapshotMark]:
        """Yield committed entries from an index on, and marks, until the log is closed."""
        if not self._is_open:
            return
        start = next((one for one in self._starts() if one.index < first_index), None)
        if start is None:
            raise PurgedError(f"the log begins at index {self.first_index}, not {first_index}")
        self._count_from(start, first_index)
        reader = Reader(self._servers, self._stream, start.sequence + 1, self._node, self._address)
        self._reader = reader
        try:
            async with aclosing(reader.batches()) as batches:
                async for messages in batches:
                    items = self._counting.read(messages)
                    async with self._progress:
                        self._progress.notify_all()
                    for item in items:
                        yield item
        except PurgedError as exc:
            self._published = await self._board.published()
            if start == self._starts()[0]:
                raise DataLossError(f"{exc}, and no published snapshot has them") from exc
            raise
        finally:
            with suppress(StorageError):  # a full disk must not keep the node from stopping
                await asyncio.to_thread(self._note_stream, self._counting.position.sequence)

    def _starts(self) -> list[Position]:
        """Return from where entries can be counted, the newest first."""
        return [one.position for one in self._published] or [Position()]

    def _count_from(self, start: Position, first_index: int) -> None:
        self._clock.observe(start.time_ms, start.elapsed_ms)
        self._counting = Counting(
            start, first_index, self.term, self._node, self._clock, self._sent
        )
        if self._fetched and self._fetched.last_included.index == start.index == first_index - 1:
            self._counting.marks[start.index].checksum = _comparable(self._fetched)
        self._room_until = -math.inf

    async def read_barrier(self) -> int:
        """Store an empty message, and return the index that is reached when it is read."""
        await self._require_room(of_reads=True)
        read = self._counting.position.sequence
        sequence = await self._servers.store(f"{self._name}.barrier", b"")
        self._refuse_loss(sequence, read)
        await self._until_read(sequence)
        return self._counting.position.index

    async def _until_read(self, sequence: int) -> None:
        """Wait for a message, as long as others are read: the node may have much to catch up."""
        async with self._progress:
            while self._counting.position.sequence < sequence:
                if not self._is_open:
                    raise NotRunningError(f"the log {self._name!r} was closed")
                try:
                    async with asyncio.timeout(self._options.timeout_s):
                        await self._progress.wait()
                except TimeoutError:
                    raise CommitLogError("no server delivers the log") from None

    async def check_state(self, last_applied: LogId) -> None:
        """Refuse a state of another log."""
        origins = [one.origin for one in self._published]
        if last_applied.term != self.term and last_applied not in origins:
            raise self._foreign(f"the state at {last_applied}")

    def _foreign(self, what: str) -> CommitLogError:
        return CommitLogError(
            f"{what} is not from the stream {self._name!r}, whose entries have the term "
            f"{self.term}. To join it, start with an empty data directory; to begin a new stream "
            "with this state, see 'dengine-sm cluster seed'"
        )

    # Snapshots

    async def request_snapshot(self) -> None:
        """Store a mark, unless another node's is on its way."""
        read = self._counting.position.sequence
        last = await self._servers.store(f"{self._name}.mark", b"", after=0)
        if last <= read:
            await self._servers.store(f"{self._name}.mark", b"", after=last)

    async def publish_snapshot(self, metadata: SnapshotMetadata, directory: Path) -> None:
        """Tell all nodes the checksum; the first one to do so uploads its snapshot.

        If other nodes run, one of them must hold the same.
        """
        index = metadata.last_included.index
        state = pack_state(self._node, index, _comparable(metadata))
        await self._until_read(await self._servers.store(f"{self._name}.state", state))
        mark = self._counting.marks.get(index)
        if mark is None or mark.uploader != self._node:
            return
        for _ in range(math.ceil(self._options.timeout_s)):  # a node that is gone counts for 10 s
            if (await self._info()).state.consumer_count < 2:
                break
            with suppress(TimeoutError):
                async with asyncio.timeout(1), self._progress:
                    await self._progress.wait_for(lambda: len(mark.told) > 1)
                    break
        if len(mark.told) == 1 or [*mark.told.values()].count(_comparable(metadata)) > 1:
            await self._board.publish(metadata, directory, mark.position)

    async def fetch_snapshot(self, newer_than: LogId, directory: Path) -> SnapshotMetadata | None:
        """Download the newest published snapshot."""
        while True:
            self._published = await self._board.published()
            if not self._published or self._published[0].metadata.last_included <= newer_than:
                return None
            newest = self._published[0]
            try:
                await self._board.fetch(newest, directory)
            except PurgedError as exc:
                if newest in await self._board.published():
                    raise DataLossError(f"the published snapshot is incomplete: {exc}") from exc
                continue  # it was replaced meanwhile
            self._fetched = newest.metadata
            return self._fetched

    async def purge(self, up_to: int) -> None:
        """Drop what the older published snapshot makes superfluous."""
        self._published = await self._board.published()
        if len(self._published) > 1 and self._published[-1].position.index <= up_to:
            await self._purge_up_to(self._published[-1])

    async def _purge_up_to(self, published: Published) -> None:
        sequence = published.position.sequence + 1
        await self._servers.ask(
            "purge the log", lambda: self._servers.js.purge_stream(self._name, seq=sequence)
        )

    async def seed(self, metadata: SnapshotMetadata, directory: Path) -> None:
        """Begin this log, which must be new, after a snapshot of another one.

        Raises:
            CommitLogError: it is not new, or the servers refused.
        """
        last = (await self._info()).state.last_seq
        if last or self._published:
            raise CommitLogError(
                f"the stream {self._name!r} is in use: it has held {last} messages; expected a new "
                "one. log.options.stream names another"
            )
        await self._board.publish(metadata, directory, Position(0, metadata.last_included.index))

    # Health

    async def _info(self) -> StreamInfo:
        return await self._servers.info(self._name)

    async def describe(self) -> Mapping[str, Any]:
        """Return the stream's leader and copies, and the nodes that read it."""
        consumers: list[ConsumerInfo] = []
        try:
            info = await self._servers.js.stream_info(self._name)
            with suppress(TimeoutError):  # one of a server that is gone
                consumers = await self._servers.js.consumers_info(self._name)
        except FAILURES as exc:
            raise CommitLogError(f"the servers do not answer: {exc}") from exc
        cluster = info.cluster
        copies = (cluster.replicas or []) if cluster else []
        return {
            "stream": self._name,
            "size_bytes": info.state.bytes,
            "leader": cluster.leader if cluster else None,
            "replicas": [
                {"server": one.name, "current": bool(one.current), "lag": one.lag or 0}
                for one in copies
            ],
            "nodes": [
                {
                    "node": one.config.description,
                    "address": (one.config.metadata or {}).get("address", ""),
                    "unread_messages": one.num_pending or 0,
                }
                for one in consumers
            ],
        }


def _comparable(metadata: SnapshotMetadata) -> bytes:
    """Return the checksum if equal states have equal ones (SNAP-3), else nothing."""
    return metadata.checksum if metadata.format.startswith(("kv/", "machine ")) else b""


def _node_name(path: Path) -> str:
    """Return this node's name, which lasts as long as its data directory."""
    if path.exists():
        return read_file(path).decode()
    make_directory(path.parent)
    name = f"{socket.gethostname()}/{path.parent.parent.name}-{secrets.token_hex(3)}"
    write_file(path, name.encode())
    return name
