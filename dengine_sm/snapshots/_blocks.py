"""Writes and reads a snapshot that is one file of blocks, each with its length before it."""

from __future__ import annotations

import asyncio
import errno
import os
import tarfile
import threading
from collections.abc import Callable, Generator, Iterable, Iterator
from pathlib import Path
from typing import IO, cast

from dengine_sm._base.concurrency.loop_guard import wait_quietly
from dengine_sm._base.system.platform import sync_data
from dengine_sm.errors import SnapshotError
from dengine_sm.files import require_room, storage_errors
from dengine_sm.snapshots._archive import verify_archive
from dengine_sm.snapshots._crc import BothHashes, Hashed
from dengine_sm.snapshots._room import NeededRoom

_SYNC_BYTES = 4 << 20
"""How many bytes of a snapshot are written between two syncs. A larger sync would delay the syncs
of the commit log.
"""


async def write_blocks(
    path: Path, blocks: Iterable[bytes], release: Callable[[], None] = lambda: None
) -> bytes:
    """Write a snapshot of one file in a thread, and return its checksum.

    Cancelling the caller ends the thread.

    Args:
        path: the path of the new file.
        blocks: the content.
        release: called in the thread at the end, whatever happens.

    Raises:
        StorageError: the disk refused.
    """
    return (await write_hashed(path, blocks, release, room=None)).checksum


async def write_hashed(
    path: Path, blocks: Iterable[bytes], release: Callable[[], None], *, room: NeededRoom | None
) -> Hashed:
    """Do what `write_blocks` does, and also return the file's CRC.

    With `room`, a full disk makes this function delete the file, and raise an error that says how
    much room the snapshot needs. To measure that room, it may read the remaining blocks.
    """
    begun = threading.Event()
    cancelled = threading.Event()

    def write() -> Hashed:
        begun.set()
        try:
            return _write(path, blocks, cancelled, room=room)
        finally:
            release()

    writing = asyncio.ensure_future(asyncio.to_thread(write))
    try:
        await wait_quietly(writing)
        return writing.result()
    except asyncio.CancelledError:
        cancelled.set()
        await asyncio.wait([writing])
        raise
    finally:
        # The thread has not run if the process is exiting, so `release` is called here instead.
        if writing.done() and not begun.is_set():
            release()


def write_block_stream(path: Path, blocks: Iterable[bytes], cancelled: threading.Event) -> bytes:
    """Write a snapshot of one file in the calling thread, and return the snapshot's checksum."""
    return _write(path, blocks, cancelled, room=None).checksum


def _write(
    path: Path, blocks: Iterable[bytes], cancelled: threading.Event, *, room: NeededRoom | None
) -> Hashed:
    hashes = BothHashes()
    size = synced = 0
    framed = _framed(path, blocks, cancelled)
    with storage_errors(path, "write the snapshot"):
        try:
            with open(path, "xb") as file:
                for block in framed:
                    size += len(block)
                    require_room(path.parent)
                    hashes.update(block)
                    file.write(block)
                    if size - synced >= _SYNC_BYTES:
                        file.flush()
                        sync_data(file.fileno())
                        synced = size
        except OSError as exc:
            if room is not None and exc.errno == errno.ENOSPC:
                # Delete the file first, because the commit log needs the disk space while the
                # remaining blocks are being measured.
                path.unlink(missing_ok=True)
                needed = room.describe(path.parent, size, framed)
                exc.strerror = f"{os.strerror(errno.ENOSPC)}; {needed}"
            raise

    if room is not None:
        room.forget()
    return hashes.result(path.name, size)


def _framed(path: Path, blocks: Iterable[bytes], cancelled: threading.Event) -> Iterator[bytes]:
    """Yield each block with its length before it; raise `SnapshotError` once `cancelled` is set."""
    for data in blocks:
        if cancelled.is_set():
            raise SnapshotError("cancelled", path=path)
        yield len(data).to_bytes(4, "big") + data


def read_blocks(path: Path) -> Generator[bytes, None, None]:
    """Yield the blocks that `write_blocks` wrote."""
    with open(path, "rb") as file:
        yield from _blocks_in(file)


def read_archived_blocks(archive: IO[bytes], name: str) -> Iterator[bytes]:
    """Verify an archive of `send_files`, and yield the blocks of one of its files."""
    archive.seek(0)
    verify_archive(archive)
    archive.seek(0)
    with tarfile.TarFile(fileobj=archive) as tar:
        if name not in tar.getnames():
            raise SnapshotError(f"the snapshot has no file {name!r}; take a new snapshot")
        yield from _blocks_in(cast("IO[bytes]", tar.extractfile(name)))


def _blocks_in(file: IO[bytes]) -> Iterator[bytes]:
    while size := int.from_bytes(file.read(4), "big"):
        yield file.read(size)
