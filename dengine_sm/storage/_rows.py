"""The key space that machines share, and functions that pass over all rows in blocks.

The keys before `DATA` are bookkeeping. Applying a chunk may scan them, so the memory engine always
keeps them sorted.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice, starmap
from operator import lt
from pathlib import Path
from typing import Protocol, TypeAlias

from dengine_sm._base.reporting.progress import ProgressLog
from dengine_sm._base.signatures import offered
from dengine_sm.errors import CorruptionError

STATE = b"\x00S"
"""The key of the row with the last applied log id, which is written with every chunk."""
DATA = b"\x01"

Block: TypeAlias = tuple[list[bytes], list[bytes]]
"""The keys and the values of one or more neighbouring rows.

A pass over the whole state checks a block at a time, so that it runs little Python code per row.
"""

_BLOCK_ROWS = 1024
_BLOCK_BYTES = 1 << 20

logger = logging.getLogger("dengine_sm.storage")


class Rows(Protocol):
    """Reads rows of one point in time."""

    def get(self, key: bytes, /) -> bytes | None:
        """Return the value of a row, or None."""
        ...

    def scan(self, start: bytes, stop: bytes | None, /) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows with `start <= key < stop` in key order; None means no upper bound."""
        ...


class SupportsScanAhead(Protocol):
    """A view of this package that checks its rows faster by block than one by one."""

    def scan_ahead(self, start: bytes, stop: bytes | None, /) -> Iterator[tuple[bytes, bytes]]:
        """Do what `scan` does, with the same checks, but read up to a block in advance."""
        ...


def scan_all(rows: Rows, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
    """Scan a range for a caller that reads all of it, so that the view may read ahead in blocks."""
    if (view := offered(rows, SupportsScanAhead)) is not None:
        return view.scan_ahead(start, stop)
    return rows.scan(start, stop)


def blocks_of(rows: Iterable[tuple[bytes, bytes]]) -> Iterator[Block]:
    """Group rows into blocks of 1,024 rows or about 1 MiB, whichever is less.

    The same rows always give the same blocks, so that equal states give identical snapshots.
    """
    remaining = iter(rows)
    while True:
        keys: list[bytes] = []
        values: list[bytes] = []
        size = 0
        for key, value in islice(remaining, _BLOCK_ROWS):
            keys.append(key)
            values.append(value)
            size += len(key) + len(value)
            if size >= _BLOCK_BYTES:
                break

        if not keys:
            return
        yield keys, values


def rows_of(blocks: Iterable[Block]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the rows of blocks one by one."""
    return chain.from_iterable(starmap(zip, blocks))


def in_order(blocks: Iterable[Block]) -> Iterator[Block]:
    """Yield blocks, and raise `CorruptionError` unless each key is greater than the one before."""
    latest = b""
    for keys, values in blocks:
        is_greater = [*map(lt, [latest, *keys], keys)]
        if not all(is_greater):
            raise CorruptionError(f"the row {keys[is_greater.index(False)]!r:.80} is out of order")
        latest = keys[-1]
        yield keys, values


def look_up_all(
    blocks: Iterable[Block], has_all: Callable[[Sequence[bytes]], bool], directory: Path
) -> None:
    """Raise `CorruptionError` unless a lookup by key finds each data row that a scan has found.

    Damage can hide a row from lookups while scans still find it. A later read would then take that
    row for absent.
    """
    progress = ProgressLog(logger)
    row_count = 0
    for keys, _ in blocks:
        row_count += len(keys)
        progress.info("%s: checking the state, %d rows so far", directory, row_count)
        first = bisect_left(keys, DATA)
        if keys[first:] and not has_all(keys[first:]):
            raise CorruptionError(f"{directory}: a key near {keys[first]!r:.80} is not found")
