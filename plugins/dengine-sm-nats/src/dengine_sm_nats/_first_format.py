"""Reads `nats-log/1`, the format of the first release (the 0.1 preview with the commit d706cf8).

The format keeps its data in a subject, two buckets and a local file:

    where                         what
    dengine.<stream>.log          messages: "DSML", CRC-32C, CBOR [1, kind, ...]
    KV_<stream>-snapshot-record   CBOR [1, stream id, [[log id, position, object, size, node], ...]]
    OBJ_<stream>-snapshots        the `.dsnap` files
    log/POSITIONS                 in a data directory: the stream's id, and what the node has read

The leading 1 is the format's version. The time of a log entry is the time at which the servers
stored its message.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Iterator
from contextlib import aclosing, suppress
from pathlib import Path
from typing import IO, Any

import attrs
import cbor2
import google_crc32c
from nats.js.api import StreamInfo
from nats.js.errors import NotFoundError

from dengine_sm.entries import EntryBlock
from dengine_sm.errors import CommitLogError, CorruptionError, DataLossError, SnapshotError
from dengine_sm.files import storage_errors
from dengine_sm.snapshots import read_blocks
from dengine_sm_nats._formats import FIRST_ID_KEY, unknown_format
from dengine_sm_nats.reader import Message, Reader
from dengine_sm_nats.servers import FAILURES, Servers

_MAGIC = b"DSML"
_REJECTED = b"\xff"
"""The command that takes the place of a message which is no valid message of this log, or which was
stored more than `_LATEST_ARRIVAL_MS` after it was sent.
"""
_LATEST_ARRIVAL_MS = 60_000


def frame(body: bytes) -> bytes:
    """Return the message for a CBOR body: the magic bytes, a CRC-32C, and the body."""
    return _MAGIC + int(google_crc32c.value(body)).to_bytes(4, "big") + body


def commands_of(message: Message) -> list[bytes]:
    """Return the commands that the first release applied for a message.

    Raises:
        CorruptionError: the message is damaged.
        CommitLogError: the message has another format version.
    """
    what = f"message {message.sequence} of the log"
    body = message.data[8:]
    if message.data[:4] == b"DSM2":
        raise two_histories(what)
    if message.data[:4] != _MAGIC:
        return [_REJECTED]
    if message.data != frame(body):
        raise CorruptionError(f"{what} is damaged: its CRC-32C does not match")

    with suppress(ValueError):
        match cbor2.loads(body):
            case [1, 1, bytes(), int(), int(sent_ms), list(commands)]:
                is_late = _stored_ms(message) - sent_ms > _LATEST_ARRIVAL_MS
                if not is_late and set(map(type, commands)) == {bytes}:
                    return commands
            case (
                [1, 2, bytes(), int()]
                | [1, 3, bytes(), int(), int()]
                | [1, 4, str(), bytes(), int(), int(), str(), bytes()]
            ):
                return []  # barriers, snapshot marks and checksums have no commands
            case [version, *_] if version != 1:
                raise unknown_format(what, f"DSML/{version}", "DSML/1")

    return [_REJECTED]


def two_histories(what: str) -> CommitLogError:
    """Return the error for a stream that both release d706cf8 and release 6286cdb have written.

    These are the first and the second 0.1 preview. If somebody had edited the subjects of a stream
    of d706cf8, then 6286cdb opened that stream as an empty log, and began a second history in it.
    """
    return CommitLogError(
        f"{what} was written by release 6286cdb, but the stream by d706cf8: it holds two unrelated "
        "histories, and was left unchanged. Take a snapshot with the release whose data you need, "
        "and start another stream from it with 'dengine-sm cluster seed'"
    )


def _stored_ms(message: Message) -> int:
    """Return a message's time in milliseconds, truncated as the first release did.

    `Message.stored_ms` can differ, because its nanoseconds are rounded first.
    """
    return message.stored_ns // 1_000_000


def known_stream(directory: Path) -> tuple[str | None, int]:
    """Return the id of the stream that a node followed, and the last sequence that it read there.

    The result is `(None, 0)` if the node has not recorded them.
    """
    path = directory / "POSITIONS"
    if not path.exists():
        return None, 0
    match _decode(_read_checked(path)):
        case ["dengine-sm-nats-positions", 1, str(stream_id), [*_, [int(sequence), *_]]]:
            return stream_id, sequence
        case other:
            raise unknown_format(str(path), other, "dengine-sm-nats-positions/1")


def _read_checked(path: Path) -> bytes:
    """Return the payload of a file that begins with "DSMC", the length and a CRC-32."""
    with storage_errors(path, "read"):
        data = path.read_bytes()
    payload = data[12:]
    size = len(payload).to_bytes(4, "big")
    if data[:12] != b"DSMC" + size + zlib.crc32(size + payload).to_bytes(4, "big"):
        text = f"{path}: damaged: its checksum does not match; nothing was changed"
        raise DataLossError(text, path=path)
    return payload


def _decode(data: bytes) -> Any:
    """Decode exactly one CBOR item, or raise `ValueError`."""
    with suppress(cbor2.CBORError, TypeError, OverflowError, RecursionError):
        value = cbor2.loads(data)
        if cbor2.dumps(value) == data:
            return value
    raise ValueError("not one CBOR item in deterministic encoding")


@attrs.frozen
class Position:
    """A point in the old stream, just after the message with the number `sequence`.

    `index` and `time_ms` are the log index and the time that the log has reached there.
    """

    sequence: int = 0
    index: int = 0
    time_ms: int = 0


@attrs.frozen
class Base:
    """A point from which the old stream can be replayed."""

    position: Position
    archive: str | None = None
    """The name of the stored object that holds a snapshot at or after the position."""


class FirstStream:
    """A stream of the first release, with its snapshots."""

    def __init__(self, servers: Servers, info: StreamInfo) -> None:
        self._servers = servers
        self._info = info
        self._name = str(info.config.name)
        self._metadata = info.config.metadata or {}

    async def bases(self) -> list[Base]:
        """Return the points from which the stream can be replayed, newest first.

        These are the published snapshots. The beginning of the stream comes last, unless the stream
        was seeded from a snapshot.
        """
        bases = await self._archives()
        last = (await self._servers.info(self._name)).state.last_seq
        if bases and bases[0].position.sequence > last:
            raise DataLossError(f"the stream {self._name!r} ends before its newest snapshot")
        if self._metadata.get("dengine-sm-base", "0") == "0":
            bases.append(Base(Position(time_ms=int(self._metadata.get("dengine-sm-base-time", 0)))))
        if not bases:
            raise DataLossError(f"the stream {self._name!r} has lost the snapshot that seeded it")
        return bases

    async def _archives(self) -> list[Base]:
        bucket = f"{self._name}-snapshot-record"
        try:
            message = await self._servers.ask(
                f"read the bucket {bucket!r}",
                lambda: self._servers.js.get_last_msg(f"KV_{bucket}", f"$KV.{bucket}.snapshot"),
            )
        except NotFoundError:
            return []

        record: object = message.data
        with suppress(ValueError, TypeError):
            record = _decode(message.data or b"")
            match record:
                case [1, str(stream_id), list(archives)]:
                    if stream_id != self._metadata[FIRST_ID_KEY]:
                        return []  # the record belongs to a deleted stream with the same name
                    return [
                        Base(Position(*position[:3]), name) for _, position, name, _, _ in archives
                    ]

        raise unknown_format(f"the record in the bucket {bucket!r}", record, "nats-snapshots/1")

    async def download(self, archive: str, path: Path, timeout_s: float) -> None:
        """Download the snapshot `archive` to `path`; give up if nothing arrives for `timeout_s`.

        Raises:
            SnapshotError: the snapshot is missing or damaged, or the servers stopped delivering it.
        """
        with path.open("wb") as file:
            try:
                store = await self._servers.ask(
                    "open the snapshots",
                    lambda: self._servers.js.object_store(f"{self._name}-snapshots"),
                )
                download = asyncio.ensure_future(store.get(archive, writeinto=file))
                await _while_growing(file, download, timeout_s)
            except FAILURES as exc:
                raise SnapshotError(f"cannot download the snapshot {archive!r}: {exc!r}") from exc

    async def entries(self, start: Position, end: int, spool: Path) -> Iterator[EntryBlock]:
        """Return the log entries in the messages after `start`, up to the sequence `end`.

        The entries are first copied to the file `spool`, and the iterator reads them from there.

        Raises:
            PurgedError, CorruptionError: a message is missing or damaged.
        """
        with spool.open("wb") as file:
            if start.sequence < end:
                await self._copy(start.sequence + 1, end, file)
        return _count(spool, start, int(self._metadata["dengine-sm-term"]))

    async def _copy(self, first: int, last: int, file: IO[bytes]) -> None:
        reader = Reader(self._servers, self._info, first, "a migration")
        async with aclosing(reader.batches()) as batches:
            async for messages in batches:
                for message in messages:
                    block = cbor2.dumps([_stored_ms(message), commands_of(message)])
                    file.write(len(block).to_bytes(4, "big") + block)
                    if message.sequence == last:
                        return


def _count(spool: Path, start: Position, term: int) -> Iterator[EntryBlock]:
    index = start.index
    time_ms = start.time_ms
    for stored_ms, commands in map(cbor2.loads, read_blocks(spool)):
        time_ms = max(time_ms, stored_ms)
        if commands:
            yield EntryBlock(index + 1, term, [(time_ms, 0)] * len(commands), commands)
            index += len(commands)


async def _while_growing(file: IO[bytes], writing: asyncio.Future[Any], timeout_s: float) -> None:
    try:
        size_bytes = -1
        while not writing.done():
            if size_bytes == file.tell():
                raise TimeoutError(f"nothing arrived for {timeout_s:g} s")
            size_bytes = file.tell()
            await asyncio.wait([writing], timeout=timeout_s)
        await writing
    finally:
        writing.cancel()
