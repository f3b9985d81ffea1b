"""Writes, recognizes and reads `rows.cbor`, the only file in a snapshot of a built-in machine.

The file has all rows in key order, in blocks. A block is its length in four bytes, and then the
CBOR array `[keys, values]`. Hosts of different releases compare these bytes, so they are frozen.
"""

from __future__ import annotations

import logging
import threading
from bisect import bisect_right
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import closing
from itertools import chain
from os import SEEK_CUR
from pathlib import Path
from typing import IO, NamedTuple, TypeAlias

from dengine_sm._base.codec import decode, encode_large
from dengine_sm._base.reporting.progress import ProgressLog
from dengine_sm.contract import LogId, SnapshotMetadata
from dengine_sm.errors import SnapshotCorruptionError
from dengine_sm.snapshots import read_archived_blocks, read_blocks, write_block_stream
from dengine_sm.snapshots._blocks import write_hashed
from dengine_sm.snapshots._crc import Hashed
from dengine_sm.snapshots._room import NeededRoom
from dengine_sm.storage._rows import STATE, Block, blocks_of

SNAPSHOT_FILE = "rows.cbor"

WriteRows: TypeAlias = Callable[[Mapping[bytes, bytes | None]], None]
AppliedIn: TypeAlias = Callable[[bytes | None], LogId]
"""A function that returns the last applied log id from the row `STATE`, or raises ValueError."""

logger = logging.getLogger("dengine_sm.storage")


class Snapshot(NamedTuple):
    """A snapshot that a machine was asked to install."""

    metadata: SnapshotMetadata
    directory: Path


def has_rows(directory: Path) -> bool:
    """Tell whether a snapshot consists of rows; those of custom machines and old formats do not."""
    return (directory / SNAPSHOT_FILE).exists()


def size_of_rows(directory: Path) -> int:
    """Return about how many bytes the rows of a snapshot have; 0 if it has no rows."""
    return (directory / SNAPSHOT_FILE).stat().st_size if has_rows(directory) else 0


def encoded_blocks(blocks: Iterable[Block]) -> Iterator[bytes]:
    """Encode the blocks of `rows.cbor`; the argument is `blocks_of` all rows in key order."""
    for block in blocks:
        yield encode_large(block, sum(map(len, chain(*block))))


async def write_snapshot(
    directory: Path,
    blocks: Iterable[bytes],
    release: Callable[[], None] = lambda: None,
    room: NeededRoom | None = None,
) -> Hashed:
    """Write `rows.cbor` from the result of `encoded_blocks`; return the checksum and the CRC.

    The writing thread calls `release` at the end, whatever happens. A caller that retries on a full
    disk passes the same `room` each time.
    """
    return await write_hashed(directory / SNAPSHOT_FILE, blocks, release, room=room or NeededRoom())


def write_rows(directory: Path, rows: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Write a snapshot of rows in key order, in the calling thread; return its checksum."""
    blocks = encoded_blocks(blocks_of(rows))
    return write_block_stream(directory / SNAPSHOT_FILE, blocks, threading.Event())


def read_rows(directory: Path) -> Generator[Block, None, None]:
    """Yield keys and values of each block of a snapshot."""
    path = directory / SNAPSHOT_FILE
    with closing(read_blocks(path)) as blocks:
        yield from _rows_in(blocks, path)


class SnapshotBlocks:
    """Reads single blocks of a verified snapshot."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / SNAPSHOT_FILE
        self._first_keys: dict[int, bytes] = {}
        self._places: list[tuple[int, int]] = []
        """The offset and the size of each block."""

        # The file stays open, because a running node may delete the snapshot.
        self._file = open(self._path, "rb", buffering=0)  # noqa: SIM115 - `close` closes it
        while size := int.from_bytes(self._file.read(4), "big"):
            self._places.append((self._file.tell(), size))
            self._file.seek(size, SEEK_CUR)

    def number_for(self, key: bytes) -> int:
        """Return the number of the only block that can have a key, from 0 on."""
        return bisect_right(range(1, len(self._places)), key, key=self._first_key)

    def read(self, number: int) -> Block:
        """Return the keys and the values of a block."""
        offset, size = self._places[number]
        self._file.seek(offset)
        return next(_rows_in([self._file.read(size)], self._path))

    def close(self) -> None:
        """Close the snapshot's file."""
        self._file.close()

    def _first_key(self, number: int) -> bytes:
        if number not in self._first_keys:
            self._first_keys[number] = self.read(number)[0][0]
        return self._first_keys[number]


def read_archived_rows(archive: IO[bytes]) -> Iterator[Block]:
    """Verify a snapshot's archive, and yield keys and values of each block."""
    return _rows_in(read_archived_blocks(archive, SNAPSHOT_FILE), Path(SNAPSHOT_FILE))


def _rows_in(blocks: Iterable[bytes], path: Path) -> Iterator[Block]:
    """Yield keys and values of each block; errors name the file `path`."""
    for data in blocks:
        try:
            match decode(data):
                case [list(keys), list(values)] if len(keys) == len(values) and {
                    *map(type, keys),
                    *map(type, values),
                } == {bytes}:
                    yield keys, values
                    continue
        except ValueError as exc:
            raise SnapshotCorruptionError(f"{path}: {exc}", path=path) from exc

        raise SnapshotCorruptionError(f"{path}: not a block of rows", path=path)


def install_rows(
    directory: Path,
    write: WriteRows,
    applied_in: AppliedIn,
    expected: LogId,
) -> None:
    """Write the rows of a snapshot into an empty engine.

    Args:
        directory: has the snapshot.
        write: writes rows into the engine.
        applied_in: reads the last applied log id from the row `STATE`, or raises ValueError.
        expected: the log id at which the snapshot must end.
    """
    with closing(read_rows(directory)) as blocks:
        write_in_order(blocks, directory / SNAPSHOT_FILE, write, applied_in, expected)


def write_in_order(
    blocks: Iterable[Block],
    path: Path,
    write: WriteRows,
    applied_in: AppliedIn,
    expected: LogId,
) -> None:
    """Do what `install_rows` does, with blocks of keys and values that come from `path`."""
    state_row: dict[bytes, bytes | None] = {}
    progress = ProgressLog(logger)
    row_count = 0
    for keys, values in blocks:
        rows = dict(zip(keys, values, strict=True))
        # `STATE` is written last, so that a partly filled state reports that it is empty.
        if STATE in rows:
            state_row[STATE] = rows.pop(STATE)
        write(rows)
        row_count += len(keys)
        progress.info("%s: installing the snapshot, %d rows so far", path.parent, row_count)

    try:
        observed = applied_in(state_row.get(STATE))
    except ValueError as exc:
        raise SnapshotCorruptionError(f"{path}: {exc}", path=path) from exc

    if observed != expected:
        text = f"{path}: holds the state at {observed}, expected {expected}"
        raise SnapshotCorruptionError(text, path=path)

    write(state_row)
