"""Finds the `Secret` marks that apply to a past state, which include those of later commits."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import closing
from itertools import chain

from dengine_sm._base.codec import decode_prefix
from dengine_sm._history.source import LogRange, range_of
from dengine_sm.application._containers.layout import PART, SCHEMA
from dengine_sm.application._model.marks import Marks, across_renames, shapes_in
from dengine_sm.application._model.scope import OwnRows
from dengine_sm.application._runtime import effects
from dengine_sm.application._types.secret import SECRETS
from dengine_sm.backup import TargetUnavailableError
from dengine_sm.errors import DEngineError, StorageError
from dengine_sm.storage._rows import STATE
from dengine_sm.storage._snapshot_file import has_rows, read_rows


class _Collector:
    """Collects the marks and the schemas of every state in the log ranges that it reads."""

    def __init__(self, marks: Iterable[str] = ()) -> None:
        self._marks = {*marks}
        self._schemas: set[bytes] = set()
        self._rows = OwnRows()
        """The rows that decide whether the next effect is accepted."""

    def read(self, log_range: LogRange) -> None:
        self._rows = OwnRows()
        snapshot = log_range.snapshot
        if snapshot is not None and has_rows(snapshot.directory):
            with closing(read_rows(snapshot.directory)) as blocks:
                for keys, values in blocks:
                    self._write(dict(zip(keys, values, strict=True)))
                    if keys[-1] >= SECRETS:  # The rows are sorted, and this one comes last.
                        break

        entries = chain.from_iterable(log_range.blocks())
        deque(effects.commits(self._rows, self._write, entries), 0)

    def _write(self, changes: Mapping[bytes, bytes | None]) -> None:
        if marks := changes.get(SECRETS):
            self._marks.update(decode_prefix(marks))
        if schema := changes.get(SCHEMA):
            self._schemas.add(schema)
        self._rows.write({key: row for key, row in changes.items() if key[:2] in (STATE, PART)})

    def marks(self) -> Marks:
        return across_renames(self._marks, chain.from_iterable(map(shapes_in, self._schemas)))


def later_marks(log_range: LogRange) -> Marks:
    """Return the marks of the present state, for a log range that ends before it.

    Raises:
        StorageError: the later history cannot be read, so its marks are unknown.
    """
    if log_range.source is None or log_range.is_present:
        return _sent_marks(log_range)
    return all_marks(log_range)


def all_marks(log_range: LogRange) -> Marks:
    """Return the marks that any commit in a log range has stored, and the `later_marks`."""
    collector = _Collector(_sent_marks(log_range))
    collector.read(log_range)
    if log_range.source is None or log_range.is_present:
        return collector.marks()

    try:
        collector.read(range_of(log_range.source, None, None))
    except TargetUnavailableError:
        raise
    except DEngineError as exc:
        position = log_range.last.index
        raise StorageError(
            "cannot mask secrets, because the later history may have marks, and is unreadable: "
            f"{exc}. To read the state unmasked, use 'dengine-sm export --at {position} "
            f"--reveal-secrets', or 'dengine-sm restore --until {position}'"
        ) from exc
    return collector.marks()


def _sent_marks(log_range: LogRange) -> Marks:
    if log_range.marks_error:
        raise StorageError(log_range.marks_error)
    return frozenset(log_range.later_marks)
