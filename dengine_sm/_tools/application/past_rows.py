"""An application's rows at a past time, for `dump`, `export`, `plan` and `restore`."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from itertools import chain
from pathlib import Path
from typing import Any

import attrs

from dengine_sm._tools.application.past_marks import later_marks
from dengine_sm._tools.history.replay import Report, replay
from dengine_sm._tools.history.source import LogRange
from dengine_sm.application import Application, Machine
from dengine_sm.application._inspect import dump
from dengine_sm.application._model import schema_reader
from dengine_sm.application._model.marks import store_marks
from dengine_sm.application._runtime import effects
from dengine_sm.application._tasks import admin
from dengine_sm.contract import Entry, SnapshotMetadata
from dengine_sm.errors import ConfigError, SnapshotError, StorageError
from dengine_sm.storage._overlay import Overlay, Patched
from dengine_sm.storage._rows import STATE, Rows
from dengine_sm.storage._snapshot_file import has_rows, read_rows


class NeedsCodeError(ConfigError):
    """The state depends on logged calls, which only the application's code can replay."""


_WITHOUT_DURABILITY = "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF;"
_CACHE_BYTES = 1 << 20
_BYTES_PER_ROW = 200
"""Roughly what Python needs for a cached row, besides its value."""
_OLD_CALLS = (
    "this part of the history has the calls of release 6286cdb, which need the application's "
    "code; choose a later point in time, or use 'dengine-sm restore --until'"
)


class PastRows:
    """Rebuilds an application's rows in SQLite, from the snapshot and entries of a `replay`.

    It does not need the application's code.
    """

    def __init__(self, database: sqlite3.Connection, report: Report) -> None:
        self._database = database
        self._report = report
        database.executescript(
            f"{_WITHOUT_DURABILITY}"
            "CREATE TABLE rows (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID"
        )

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a row."""
        row = self._database.execute("SELECT value FROM rows WHERE key = ?", [key]).fetchone()
        return None if row is None else bytes(row[0])

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of a range."""
        query = "SELECT key, value FROM rows WHERE key >= ? AND key < ? ORDER BY key"
        return self._database.execute(query, [start, stop or b"\xff"])

    def write(self, changes: Mapping[bytes, bytes | None]) -> None:
        """Write the changed rows; a value of None deletes its row."""
        run = self._database.executemany
        run("DELETE FROM rows WHERE key = ?", ([k] for k, row in changes.items() if row is None))
        run(
            "REPLACE INTO rows VALUES (?, ?)",
            (pair for pair in changes.items() if pair[1] is not None),
        )

    async def apply_snapshot_from_file(self, metadata: SnapshotMetadata, path: Path) -> None:
        """Copy the rows of a snapshot."""
        require_rows(path)
        for keys, values in read_rows(path):
            self.write(dict(zip(keys, values, strict=True)))
            self._report(sum(map(len, keys + values)))
            await asyncio.sleep(0)  # Ctrl-C takes effect here

    async def apply_chunk(self, chunk: Sequence[Entry]) -> None:
        """Apply log entries to the rows, skipping effects that lost a conflict."""
        for _ in self.commits(chunk):
            pass

    def commits(self, chunk: Sequence[Entry]) -> Iterator[tuple[Entry, effects.Effect]]:
        """Apply log entries, and yield each entry that commits an effect, with that effect.

        An effect that lost a conflict is skipped. During a yield, the rows still show the state
        before the yielded effect.
        """
        yield from effects.commits(self, self.write, chunk)
        self._report(sum(len(entry.data) for entry in chunk))


class CachedRows:
    """Keeps the rows that were read lately, of a state that no longer changes.

    A migration reads each row and its table's header several times, and `PastRows` would run a
    query for each read. A reader that takes each row once, such as `export`, is faster without it.
    """

    def __init__(self, rows: Rows) -> None:
        self._rows = rows
        self._cached: dict[bytes, bytes | None] = {}
        self._size_bytes = 0

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a row."""
        if key in self._cached:
            return self._cached[key]

        if self._size_bytes > _CACHE_BYTES:
            self._cached.clear()
            self._size_bytes = 0

        row = self._cached[key] = self._rows.get(key)
        self._size_bytes += _BYTES_PER_ROW + len(row or b"")
        return row

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of a range."""
        return self._rows.scan(start, stop)


def require_rows(snapshot: Path) -> None:
    """Raise `NeedsCodeError` if the snapshot in a directory has the old format, without rows."""
    if not has_rows(snapshot):
        raise NeedsCodeError(_OLD_CALLS)


def require_complete(rows: Rows) -> None:
    """Raise `NeedsCodeError` if the rows are incomplete because of entries in the old format.

    Such entries hold calls, which only the application's code can run, so they were skipped. The
    first entry in the new format holds all rows, and so makes up for them.
    """
    progress = effects.Progress.unpack(rows.get(STATE))
    if progress.has_old_entries and not progress.base:
        raise NeedsCodeError(_OLD_CALLS)


@contextmanager
def scratch_database(scratch: Path) -> Iterator[sqlite3.Connection]:
    """Yield an empty database for a copy of the rows, whose file is in the directory `scratch`."""
    try:
        with closing(sqlite3.connect(scratch / "rows")) as database:
            database.executescript(_WITHOUT_DURABILITY)
            yield database
    except sqlite3.Error as exc:
        message = f"{scratch}: cannot keep a copy of the rows: {exc}"
        raise StorageError(message, path=scratch) from exc


@contextmanager
def empty_rows(scratch: Path, report: Report) -> Iterator[PastRows]:
    """Yield an empty `PastRows`, whose SQLite file is in the directory `scratch`."""
    with scratch_database(scratch) as database:
        yield PastRows(database, report)


@contextmanager
def rows_at(
    log_range: LogRange,
    scratch: Path,
    reading: AbstractContextManager[Report],
    machine: Any = None,
    *,
    reveals: bool = False,
) -> Iterator[Rows]:
    """Yield the rows of an application at the end of a log range, with the later `Secret` marks.

    Args:
        log_range: the snapshot and the log entries to replay.
        scratch: a directory for a copy of the rows.
        reading: a context manager that shows the progress; it exits before the rows are yielded.
        machine: the class of the data, if known. Its code runs only if the range is in the old
            format, which logs calls instead of changed rows.
        reveals: whether the caller masks nothing, and so needs no later marks.
    """
    if machine is not None and not issubclass(machine, Machine):
        raise ConfigError(f"--machine: expected a Machine, observed {machine.__name__}")

    application = None if machine is None else Application(machine, scratch / "state")
    if application is not None and not application.reads(log_range.format):
        expected = application.snapshot_format
        raise SnapshotError(f"the data has the format {log_range.format!r}, expected {expected!r}")

    with ExitStack() as stack:
        with reading as report:
            stored = stack.enter_context(empty_rows(scratch, report))
            try:
                replay(stored, log_range.snapshot, log_range.blocks())
                require_complete(stored)
                rows: Rows = stored
            except NeedsCodeError:
                if application is None:
                    raise
                application.start()
                stack.callback(application.stop)
                replay(application, log_range.snapshot, log_range.blocks())
                rows = application.state.rows

            marked = Overlay(rows)
            if not reveals:
                store_marks(marked, later_marks(log_range))

        yield Patched(rows, marked.changes) if marked.changes else rows


def dump_lines(
    log_range: LogRange,
    scratch: Path,
    reading: AbstractContextManager[Report],
    machine: Any,
    prefix: str,
) -> Generator[bytes]:
    """Yield a past state as JSON lines, for the fields whose names begin with `prefix`.

    The other arguments are those of `rows_at`.
    """
    with rows_at(log_range, scratch, reading, machine) as rows:
        if machine is None or schema_reader.version_in(rows) is None:
            yield from dump.without_code(rows, log_range.data_name, prefix)
        else:
            scope = Application(machine, scratch).state.scope_on(Overlay(rows))
            yield from dump.dump(scope, prefix)


def pending_after(
    log_range: LogRange, timers: Sequence[str], scratch: Path, report: Report
) -> tuple[LogRange, dict[str, list[dict[str, Any]]]]:
    """Prepare a restore: cancel the given timers, and list the tasks and timers that remain.

    The first result is `log_range`, extended by an entry that cancels `timers`, if there are any.
    The second result names the tasks and timers that are still pending at the end of that range.
    """
    with empty_rows(scratch, report) as rows:
        replay(rows, log_range.snapshot, log_range.blocks())
        require_complete(rows)

        try:
            added = [admin.cancelling(rows, timers)] if timers else []
        except ValueError as exc:
            raise ConfigError(f"--cancel-timer: {exc}") from None

        replay(rows, None, added)
        longer = attrs.evolve(log_range, blocks=lambda: chain(log_range.blocks(), added))
        return longer, admin.pending_in(rows)
