"""The key space that machines share, and snapshots as blocks of rows.

The keys before `DATA` are bookkeeping. Applying a chunk may scan them, so the memory engine always
keeps them sorted.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Protocol, TypeAlias

from dengine_sm._base.codec import decode
from dengine_sm._base.progress import ProgressLog
from dengine_sm.contract import LogId
from dengine_sm.errors import CorruptionError, SnapshotCorruptionError
from dengine_sm.snapshots import read_blocks

STATE = b"\x00S"
"""The key of the row with the last applied log id, which is written with every chunk."""
DATA = b"\x01"
SNAPSHOT_FILE = "rows.cbor"

WriteRows: TypeAlias = Callable[[Mapping[bytes, bytes | None]], None]

_BLOCK_ROWS = 1024
_BLOCK_BYTES = 1 << 20

logger = logging.getLogger("dengine_sm.storage")


class Rows(Protocol):
    """Reads rows of one point in time."""

    def get(self, key: bytes, /) -> bytes | None:
        """Return the value of a row, or None."""
        ...

    def scan(self, start: bytes, stop: bytes | None, /) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows with `start <= key < stop` in key order; None: to the end."""
        ...


def blocks_of(rows: Iterator[tuple[bytes, bytes]]) -> Iterator[list[list[bytes]]]:
    """Group rows into blocks `[keys, values]` of 1,024 rows or about 1 MiB, whichever is less.

    The same rows always give the same blocks, so that equal states give identical snapshots.
    """
    keys: list[bytes] = []
    values: list[bytes] = []
    size = 0
    for key, value in rows:
        keys.append(key)
        values.append(value)
        size += len(key) + len(value)
        if len(keys) == _BLOCK_ROWS or size >= _BLOCK_BYTES:
            yield [keys, values]
            keys, values, size = [], [], 0
    if keys:
        yield [keys, values]


def read_rows(path: Path) -> Iterator[tuple[list[bytes], list[bytes]]]:
    """Yield keys and values of each block of a snapshot."""
    return rows_in(read_blocks(path), path)


def rows_in(blocks: Iterable[bytes], path: Path) -> Iterator[tuple[list[bytes], list[bytes]]]:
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
    path: Path,
    write: WriteRows,
    applied_in: Callable[[bytes | None], LogId],
    expected: LogId,
) -> None:
    """Write the rows of a snapshot into an empty engine.

    Args:
        path: the snapshot's file.
        write: writes rows into the engine.
        applied_in: reads the last applied log id from the row `STATE`, or raises ValueError.
        expected: the log id at which the snapshot must end.
    """
    write_in_order(read_rows(path), path, write, applied_in, expected)


def write_in_order(
    blocks: Iterable[Sequence[list[bytes]]],
    path: Path,
    write: WriteRows,
    applied_in: Callable[[bytes | None], LogId],
    expected: LogId,
) -> None:
    """Do what `install_rows` does, with blocks of keys and values that come from `path`."""
    last: dict[bytes, bytes | None] = {}
    progress, done = ProgressLog(logger), 0
    for keys, values in blocks:
        rows = dict(zip(keys, values, strict=True))
        # `STATE` is written last, so that a partly filled state reports that it is empty.
        if STATE in rows:
            last[STATE] = rows.pop(STATE)
        write(rows)
        done += len(keys)
        progress.info("%s: installing the snapshot, %d rows so far", path.parent, done)
    try:
        observed = applied_in(last.get(STATE))
    except ValueError as exc:
        raise SnapshotCorruptionError(f"{path}: {exc}", path=path) from exc
    if observed != expected:
        text = f"{path}: holds the state at {observed}, expected {expected}"
        raise SnapshotCorruptionError(text, path=path)
    write(last)


def look_up_all(
    rows: Iterator[tuple[bytes, bytes]], has_all: Callable[[Sequence[bytes]], bool], directory: Path
) -> None:
    """Raise `CorruptionError` unless a lookup by key finds each data row that a scan has found.

    Damage can hide a row from lookups alone, and a later read would take that row for absent.
    """
    progress, done = ProgressLog(logger), 0
    for keys, _ in blocks_of(rows):
        done += len(keys)
        progress.info("%s: checking the state, %d rows so far", directory, done)
        first = bisect_left(keys, DATA)
        if keys[first:] and not has_all(keys[first:]):
            raise CorruptionError(f"{directory}: a key near {keys[first]!r:.80} is not found")
