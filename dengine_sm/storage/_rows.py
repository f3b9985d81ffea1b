"""The key space that machines share, and passes over all rows in blocks.

The keys before `DATA` are bookkeeping. Applying a chunk may scan them, so the memory engine always
keeps them sorted.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Protocol

from dengine_sm._base.progress import ProgressLog
from dengine_sm.errors import CorruptionError

STATE = b"\x00S"
"""The key of the row with the last applied log id, which is written with every chunk."""
DATA = b"\x01"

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
