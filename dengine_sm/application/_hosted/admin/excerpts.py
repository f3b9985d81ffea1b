"""Reads the present excerpt of a `Machine`'s state, without building that state."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from typing import Protocol, TypeVar

from dengine_sm._base.format_names import (
    data_name_in,
)
from dengine_sm._base.signatures import offered
from dengine_sm._history.source import LogRange, Source
from dengine_sm.application._internal import excerpt as excerpts
from dengine_sm.backup import TargetUnavailableError
from dengine_sm.contract import LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import StorageError
from dengine_sm.log._records import Position
from dengine_sm.log.contract import PurgedError
from dengine_sm.node._excerpts import Facts
from dengine_sm.storage._rows import SNAPSHOT_FILE, read_rows

T = TypeVar("T")
Excerpt = excerpts.Excerpt

_MAGICS = excerpts.MAGIC, excerpts.KEY_MAGIC
_SEARCHED_BYTES = 64 << 20
"""Of the log's end. Nodes record an excerpt more often, if they record any."""

logger = logging.getLogger("dengine_sm.snapshots")


class SupportsRecentStarts(Protocol):
    """A `Source` whose log can be read from places other than its snapshots."""

    def recent_starts(self) -> Iterable[LogId]:
        """Return some such places, from the log's end backwards."""


class SupportsRecords(Protocol):
    """A `Source` that knows the index of an entry only by counting from a position."""

    def backwards(self) -> Iterator[bytes]:
        """Yield the retained entries, the newest first."""

    def blocks_after(self, position: Position) -> Iterator[EntryBlock]:
        """Yield the entries after a position."""


def recorded_excerpt(source: Source) -> Excerpt | None:
    """Return the newest excerpt in a log, brought up to date; None if the log's end has none."""
    if data_name_in(source.format) is None:
        return None
    counted = offered(source, SupportsRecords)
    try:
        if not source.starts():
            return None
        entries = _in_records(counted) if counted else _in_blocks(source)
        if (excerpt := excerpts.newest_among(entries)) is None:
            return None
        excerpt.facts = facts = Facts(*excerpt.facts[: len(Facts._fields)])
        start = excerpt.progress.last_applied
        position = Position(*facts.position or ())
        for block in counted.blocks_after(position) if counted else source.blocks(start):
            excerpt.apply(block[max(0, start.index + 1 - block.first_index) :])
    except TargetUnavailableError:
        raise
    except (StorageError, PurgedError) as exc:  # reading from a snapshot reports what matters
        logger.debug("the recorded excerpt is not used: %s", exc)
        return None
    return excerpt


def _in_records(source: SupportsRecords) -> Iterator[bytes]:
    size_bytes = 0
    for entry in source.backwards():
        yield entry
        if (size_bytes := size_bytes + len(entry)) > _SEARCHED_BYTES:
            return


def _in_blocks(source: Source) -> Iterator[bytes]:
    """Yield the entries of excerpts at the log's end, the newest first."""
    recent, size_bytes = offered(source, SupportsRecentStarts), 0
    end: LogId | None = None
    for start in recent.recent_starts() if recent else ():
        found: list[bytes] = []
        for block in source.blocks(start):
            if end is not None and block.first_index > end.index:
                break
            size_bytes += sum(map(len, block.payloads))
            found += [one for one in block.payloads if one.startswith(_MAGICS)]
        yield from reversed(found)
        if size_bytes > _SEARCHED_BYTES:
            return
        end = start


def excerpt_of(log_range: LogRange, report: Callable[[int], object]) -> Excerpt | None:
    """Filter a snapshot and the log after it; None unless they have a `Machine`'s effects."""
    excerpt, snapshot = Excerpt(), log_range.snapshot
    if log_range.data_name is None:
        return None
    if snapshot is not None:
        if not (path := snapshot.directory / SNAPSHOT_FILE).exists():
            return None
        for keys, values in read_rows(path):
            excerpt.write(dict(zip(keys, values, strict=True)))
            report(sum(map(len, values)))
    for block in log_range.blocks():
        excerpt.apply(block)
        report(sum(map(len, block.payloads)))
    return excerpt if excerpt.progress.base else None


def unless_left_out(excerpt: Excerpt | None, read: Callable[[Excerpt], T]) -> T | None:
    """Return what a function makes of an excerpt; None if it needs the whole state."""
    if excerpt is None:
        return None
    try:
        result = read(excerpt)
    except Exception:
        if excerpt.has_missed:
            return None
        raise
    return None if excerpt.has_missed else result
