"""Snapshots that nodes publish to each other, as messages of a stream of their own.

    <stream>-snapshots.chunk.<upload>   pieces of the files
    <stream>-snapshots.newest           the newest snapshot and the one before it, see `Published`

A snapshot is named there only when all of it is stored.
"""

from __future__ import annotations

import asyncio
import secrets
import tempfile
from contextlib import aclosing
from pathlib import Path

import attrs
from nats.js.errors import NotFoundError

from dengine_sm.codec import decode, encode
from dengine_sm.contract import LogId, SnapshotMetadata
from dengine_sm.errors import CommitLogError
from dengine_sm.files import storage_errors
from dengine_sm.snapshots import receive_files, send_files
from dengine_sm_nats._formats import SNAPSHOTS, unknown_format
from dengine_sm_nats.counting import Position
from dengine_sm_nats.options import NatsLogOptions
from dengine_sm_nats.reader import Reader
from dengine_sm_nats.servers import Servers

_CHUNK_BYTES = 512 << 10
_KEPT = 2


@attrs.frozen
class Published:
    """A snapshot on the servers."""

    metadata: SnapshotMetadata
    position: Position
    """Where reading the log resumes after it."""
    origin: LogId
    """Where the first snapshot ended; that of a seeded log has the term of another one."""
    upload: str
    """Subject of its chunks."""
    first: int
    last: int
    """Sequences of its first and last chunk; other uploads may have chunks between them."""


class SnapshotBoard:
    """The published snapshots of one log.

    Args:
        servers: connected.
        options: of the log.
    """

    def __init__(self, servers: Servers, options: NatsLogOptions) -> None:
        self._servers = servers
        self._name = f"{options.stream}-snapshots"

    async def refuse_unknown(self) -> None:
        """Refuse a stream of another format, without creating one."""
        await self._servers.refuse_unknown(self._name, SNAPSHOTS)

    async def open(self) -> None:
        """Find the stream of snapshots, or make it."""
        self._stream = await self._servers.open_stream(self._name, -1, format=SNAPSHOTS)

    async def published(self) -> list[Published]:
        """Return what is published, the newest first.

        Raises:
            CommitLogError: the servers did not answer.
        """
        return (await self._read())[0]

    async def _read(self) -> tuple[list[Published], int]:
        try:
            message = await self._servers.ask(
                "read which snapshots there are",
                lambda: self._servers.js.get_last_msg(self._name, f"{self._name}.newest"),
            )
        except NotFoundError:
            return [], 0
        return _unpack(message.data or b""), message.seq or 0

    async def publish(
        self, metadata: SnapshotMetadata, directory: Path, position: Position
    ) -> None:
        """Upload a snapshot, and then say that it is there.

        Raises:
            CommitLogError: nobody sees it; its chunks go with later ones.
        """
        await self.commit(await self.upload(metadata, directory, position))

    async def upload(
        self, metadata: SnapshotMetadata, directory: Path, position: Position
    ) -> Published:
        """Store the files of a snapshot; other nodes see it after `commit`."""
        upload = f"{self._name}.chunk.{secrets.token_hex(8)}"
        chunk_bytes = min(_CHUNK_BYTES, self._servers.client.max_payload // 2)
        first = last = 0
        pieces = send_files(directory)
        while piece := await asyncio.to_thread(next, pieces, b""):
            for start in range(0, len(piece), chunk_bytes):
                chunk = piece[start : start + chunk_bytes]
                last = await self._servers.store(upload, chunk, after=last)
                first = first or last
        last = await self._servers.store(upload, b"", after=last)  # there may be no files
        return Published(metadata, position, metadata.last_included, upload, first or last, last)

    async def commit(self, new: Published, *, only_as_first: bool = False) -> None:
        """Make an uploaded snapshot the newest one, unless another is at least as new."""
        while True:
            published, sequence = await self._read()
            if published and (
                only_as_first or published[0].position.sequence >= new.position.sequence
            ):
                break  # it is there now, or another node was faster with a newer one
            if published:
                new = attrs.evolve(new, origin=published[0].origin)
            published = [new, *published][:_KEPT]
            await self._servers.store(f"{self._name}.newest", _pack(published), after=sequence)
        await self._servers.ask(
            "delete old snapshots",
            lambda: self._servers.js.purge_stream(self._name, seq=published[-1].first),
        )

    async def fetch(self, published: Published, directory: Path) -> None:
        """Download a snapshot into an empty directory.

        Raises:
            SnapshotError: its files are not readable.
            PurgedError: it was replaced by newer ones.
            CommitLogError: the servers did not answer.
        """
        reader = Reader(self._servers, self._stream, published.first, "a snapshot")
        with (
            storage_errors(directory, "fetch a snapshot"),
            tempfile.TemporaryFile(dir=directory.parent) as file,
        ):
            async with aclosing(reader.batches()) as batches:
                async for messages in batches:
                    for message in messages:
                        if message.subject == published.upload:
                            await asyncio.to_thread(file.write, message.data)
                    if messages[-1].sequence >= published.last:
                        break
            file.seek(0)
            await asyncio.to_thread(receive_files, file, directory)


def _pack(published: list[Published]) -> bytes:
    return encode(
        [
            [
                [*attrs.astuple(one.metadata.last_included)],
                [one.metadata.checksum, one.metadata.format],
                [*attrs.astuple(one.position)],
                [*attrs.astuple(one.origin)],
                [one.upload, one.first, one.last],
            ]
            for one in published
        ]
    )


def _unpack(record: bytes) -> list[Published]:
    try:
        fields = decode(record)
        match fields:
            case [str(format), *_]:
                raise unknown_format("the record of published snapshots", format, SNAPSHOTS.name)
        return [
            Published(
                SnapshotMetadata(LogId(*last), *rest), Position(*position), LogId(*origin), *upload
            )
            for last, rest, position, origin, upload in fields
        ]
    except (ValueError, TypeError) as exc:
        raise CommitLogError(f"the record of published snapshots is not readable: {exc}") from exc
