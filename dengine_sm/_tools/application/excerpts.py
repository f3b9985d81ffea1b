"""An excerpt of a state: the schema, the size of each field, the tasks and the timers.

Tools get it by filtering a snapshot and the log after it. It leaves out the items of the fields, so
its memory does not grow with the data.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, TypeVar

from dengine_sm._tools.history.source import LogRange
from dengine_sm.application._containers import layout
from dengine_sm.application._containers.containers import StateDict
from dengine_sm.application._containers.table import Table
from dengine_sm.application._model.scope import OwnRows
from dengine_sm.application._runtime import effects
from dengine_sm.application._runtime.effects import Progress
from dengine_sm.application._types.secret import SECRETS
from dengine_sm.contract import Entry
from dengine_sm.errors import StorageError
from dengine_sm.storage._memory import estimated_bytes
from dengine_sm.storage._overlay import Overlay
from dengine_sm.storage._rows import DATA, STATE
from dengine_sm.storage._snapshot_file import has_rows, read_rows

T = TypeVar("T")

_TABLES = layout.NEW_TASKS, layout.FAILING_TASKS
_DICTS = (
    layout.TIMERS,
    layout.PARKED,
    layout.SIGNATURES,
    layout.CRASHED_TIMERS,
    layout.CRASHED_SIGNATURES,
    layout.TASK_SIGNATURES,
)
_OWN = frozenset(
    key for key in (*vars(layout).values(), SECRETS) if type(key) is bytes and key.startswith(DATA)
) - {layout.USERS}
_FIELDS = layout.field_key("")
_SAMPLED_ROWS = 1 << 14


class LeftOutError(StorageError):
    """A reader has asked an excerpt of the state for a row that the excerpt leaves out."""


class Excerpt:
    """The rows of a state without the items of its fields: schema, sizes, tasks and timers.

    Reading an omitted row raises `LeftOutError`, so that no reader mistakes the row for absent.
    """

    def __init__(self) -> None:
        self.has_missed = False
        """Whether `LeftOutError` was raised; application code may have caught it."""
        self._rows = OwnRows()
        self.held = self._rows.get
        """Returns a row by its key. Unlike `get`, it returns None for an omitted row."""
        self._prefixes: dict[bytes, Iterable[bytes]] = {}
        self._all_prefixes: tuple[bytes, ...] = ()
        self._sizes: dict[bytes, int] = {}
        """The sizes of a sample of the rows that the excerpt omits, by key. The size of the whole
        state is estimated from them. About one row in `_one_in` is sampled, by its key's checksum.
        """
        self._one_in = 1

    @property
    def progress(self) -> Progress:
        """The state's own record of how far the log has been applied to it."""
        return Progress.unpack(self._rows.get(STATE))

    @property
    def size_bytes(self) -> int:
        """An estimate of the memory that all written rows would take, with the omitted ones."""
        held_bytes = estimated_bytes([*self._rows.values()])
        return held_bytes + self._one_in * sum(self._sizes.values())

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a row, or None."""
        if not self._covers(key):
            raise self._left_out(key)
        return self._rows.get(key)

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of a range; raise `LeftOutError` unless all of them are kept."""
        if stop is None or not self._covers_range(start, stop):
            raise self._left_out(start)
        return self._rows.scan(start, stop)

    def close(self) -> None:
        """Do nothing. The method exists because an excerpt also serves as a read view."""

    def _left_out(self, key: bytes) -> LeftOutError:
        self.has_missed = True
        return LeftOutError(f"the row {key!r:.80} is not in the excerpt of the state")

    def _covers(self, key: bytes) -> bool:
        return key < DATA or key.startswith((_FIELDS, *self._all_prefixes)) or key in _OWN

    def _covers_range(self, start: bytes, stop: bytes) -> bool:
        return stop <= DATA or any(
            start.startswith(prefix) and stop.startswith(prefix) for prefix in self._all_prefixes
        )

    def write(self, changes: Mapping[bytes, bytes | None]) -> None:
        """Store the rows of an effect or of a block of a snapshot, except the items of fields."""
        # The headers of containers are handled first, because they tell which items to keep, and an
        # effect may list a header after its items. In a snapshot, headers sort before their items.
        for key in (*_TABLES, *_DICTS):
            if key in changes:
                self._rows.write({key: changes[key]})
                self._prefixes[key] = _prefixes_in(Overlay(self._rows), key)
                self._all_prefixes = tuple(
                    prefix for prefixes in self._prefixes.values() for prefix in prefixes
                )

        covered = (b"\0", _FIELDS, *self._all_prefixes)
        kept: dict[bytes, bytes | None] = {}
        for key, row in changes.items():
            if key.startswith(covered) or key in _OWN or key in self._rows:
                kept[key] = row
            elif not zlib.crc32(key) % self._one_in:
                self._note_size(key, row)

        self._rows.write(kept)

    def _note_size(self, key: bytes, row: bytes | None) -> None:
        if row is None:
            self._sizes.pop(key, None)
            return
        self._sizes[key] = estimated_bytes([row])
        if len(self._sizes) > _SAMPLED_ROWS:
            self._one_in = one_in = 2 * self._one_in
            self._sizes = {k: size for k, size in self._sizes.items() if not zlib.crc32(k) % one_in}

    def apply(self, entries: Iterable[Entry]) -> None:
        """Apply the effects in some log entries to the excerpt."""
        for _ in effects.commits(self._rows, self.write, entries):
            pass


def _prefixes_in(rows: Overlay, key: bytes) -> Iterable[bytes]:
    if key in _TABLES:
        return Table[Any, Any](rows, key)._trees()[0].values()
    prefix = StateDict[Any, Any](rows, key)._prefix()
    return [prefix] if prefix else []


def excerpt_of(log_range: LogRange, report: Callable[[int], object]) -> Excerpt | None:
    """Read a state's schema, sizes, tasks and timers from a snapshot and the log after it.

    The result is None if the data is not a `Machine`'s, or is in the old format that logs calls
    instead of changed rows. `report` is a progress callback, which gets the size in bytes of each
    block that was read.
    """
    excerpt = Excerpt()
    snapshot = log_range.snapshot
    if log_range.data_name is None:
        return None

    if snapshot is not None:
        if not has_rows(snapshot.directory):
            return None
        for keys, values in read_rows(snapshot.directory):
            excerpt.write(dict(zip(keys, values, strict=True)))
            report(sum(map(len, values)))

    for block in log_range.blocks():
        excerpt.apply(block)
        report(sum(map(len, block.payloads)))

    return excerpt if excerpt.progress.base else None


def unless_left_out(excerpt: Excerpt | None, read: Callable[[Excerpt], T]) -> T | None:
    """Return `read(excerpt)`, or None if `read` asks for a row that the excerpt omits.

    The result is also None if `excerpt` is None.
    """
    if excerpt is None:
        return None
    try:
        result = read(excerpt)
    except Exception:
        if excerpt.has_missed:
            return None
        raise
    return None if excerpt.has_missed else result
