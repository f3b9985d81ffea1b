"""Finds the `Secret` marks that apply to a past state, which include those of later commits."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from contextlib import closing
from itertools import chain
from typing import TypeAlias

from dengine_sm._base.codec import decode_prefix
from dengine_sm._tools.history.source import LogRange, range_of
from dengine_sm.application._containers.layout import PART, SCHEMA
from dengine_sm.application._model.marks import Marks, across_renames, shapes_in
from dengine_sm.application._model.scope import OwnRows
from dengine_sm.application._runtime import effects
from dengine_sm.application._types.secret import SECRETS
from dengine_sm.backup import TargetUnavailableError
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import DEngineError, StorageError
from dengine_sm.storage._rows import STATE, Rows
from dengine_sm.storage._snapshot_file import has_rows, read_rows

_Write: TypeAlias = Callable[[Mapping[bytes, bytes | None]], None]


class MarkCollector:
    """Collects the marks and the schemas of every state that it sees."""

    def __init__(self) -> None:
        self._marks: set[str] = set()
        self._schemas: set[bytes] = set()

    def marks(self) -> Marks:
        """Return the marks that were seen, also under the other names of their classes."""
        return across_renames(self._marks, chain.from_iterable(map(shapes_in, self._schemas)))

    def note(self, rows: Rows | Mapping[bytes, bytes | None]) -> None:
        """Collect from a state, or from the changes of one entry."""
        if marks := rows.get(SECRETS):
            self._marks.update(decode_prefix(marks))
        if schema := rows.get(SCHEMA):
            self._schemas.add(schema)

    def apply(self, rows: Rows, write: _Write, block: EntryBlock) -> None:
        """Apply log entries to `rows` through `write`, and collect from each state on the way."""
        progress = effects.Progress.unpack(rows.get(STATE))
        if progress.switched_at:
            changes = effects.changes_after(rows, progress, [block])
            if SECRETS not in changes and SCHEMA not in changes:
                write(changes)
                return

        # Go entry by entry, because a later entry of the block may replace a mark or a schema.
        def note_and_write(changes: Mapping[bytes, bytes | None]) -> None:
            self.note(changes)
            write(changes)

        deque(effects.commits(rows, note_and_write, block), 0)

    def read(self, log_range: LogRange) -> None:
        """Collect from every state in a log range."""
        rows = OwnRows()  # only those that decide whether the next effect is accepted

        def write(changes: Mapping[bytes, bytes | None]) -> None:
            rows.write({key: row for key, row in changes.items() if key[:2] in (STATE, PART)})

        snapshot = log_range.snapshot
        if snapshot is not None and has_rows(snapshot.directory):
            with closing(read_rows(snapshot.directory)) as blocks:
                for keys, values in blocks:
                    stored = dict(zip(keys, values, strict=True))
                    self.note(stored)
                    write(stored)
                    if keys[-1] >= SECRETS:  # The rows are sorted, and this one comes last.
                        break

        for block in log_range.blocks():
            self.apply(rows, write, block)

    def read_after(self, log_range: LogRange) -> None:
        """Collect from the present state, if a log range ends before it.

        Raises:
            StorageError: the later history cannot be read, so its marks are unknown.
        """
        self._marks |= _sent_marks(log_range)
        if log_range.source is None or log_range.is_present:
            return

        try:
            self.read(range_of(log_range.source, None, None))
        except TargetUnavailableError:
            raise
        except DEngineError as exc:
            position = log_range.last.index
            raise StorageError(
                "cannot mask secrets, because the later history may have marks, and is unreadable: "
                f"{exc}. To read the state unmasked, use 'dengine-sm export --at {position} "
                f"--reveal-secrets', or 'dengine-sm restore --until {position}'"
            ) from exc


def later_marks(log_range: LogRange) -> Marks:
    """Return the marks of the present state, for a log range that ends before it.

    Raises:
        StorageError: the later history cannot be read, so its marks are unknown.
    """
    if log_range.source is None or log_range.is_present:
        return _sent_marks(log_range)

    collector = MarkCollector()
    collector.read(log_range)
    collector.read_after(log_range)
    return collector.marks()


def _sent_marks(log_range: LogRange) -> Marks:
    if log_range.marks_error:
        raise StorageError(log_range.marks_error)
    return frozenset(log_range.later_marks)
