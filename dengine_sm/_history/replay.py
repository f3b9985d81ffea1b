"""The state along a `LogRange`, without application code; the rows are in a file, not in memory."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from itertools import chain
from pathlib import Path

import attrs

from dengine_sm._base.loop_thread import run_in_new_loop
from dengine_sm._base.threads import in_thread
from dengine_sm._history.source import LogRange
from dengine_sm.application._internal import calls, effects
from dengine_sm.errors import ConfigError, StorageError
from dengine_sm.node._builder import backend_source
from dengine_sm.node._lifecycle import snapshot_into
from dengine_sm.snapshots import PublishedSnapshot, SnapshotStore
from dengine_sm.storage._rows import SNAPSHOT_FILE, STATE, read_rows

_OLD_CALLS = (
    "this part of the history has the calls of release 6286cdb, which need the application's "
    "code; choose a later moment, or use 'dengine-sm restore --until'"
)


@attrs.frozen
class Commit:
    """An effect that was accepted."""

    index: int
    time_ms: int
    """Of its entry."""
    effect: effects.Effect


class PastRows:
    """The `Rows` of an application; those of the snapshot until `commits` is read."""

    def __init__(
        self, database: sqlite3.Connection, log_range: LogRange, report: Callable[[int], object]
    ) -> None:
        self._database, self._stretch, self._report = database, log_range, report
        database.executescript(
            "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF;"
            "CREATE TABLE rows (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID"
        )
        snapshot = log_range.snapshot
        if snapshot and not (snapshot.directory / SNAPSHOT_FILE).exists():
            raise ConfigError(_OLD_CALLS)
        for keys, values in read_rows(snapshot.directory / SNAPSHOT_FILE) if snapshot else ():
            database.executemany("INSERT INTO rows VALUES (?, ?)", zip(keys, values, strict=True))
            report(sum(map(len, keys + values)))

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a row."""
        found = self._database.execute("SELECT value FROM rows WHERE key = ?", [key]).fetchone()
        return None if found is None else bytes(found[0])

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of a range."""
        query = "SELECT key, value FROM rows WHERE key >= ? AND key < ? ORDER BY key"
        return self._database.execute(query, [start, stop or b"\xff"])

    def commits(self) -> Iterator[Commit]:
        """Apply the entries. While a commit is yielded, the rows are still those before it."""
        progress = effects.Progress.unpack(self.get(STATE))
        has_calls = progress.has_old_entries
        for entry in chain.from_iterable(self._stretch.blocks):
            progress.advance(entry.index, (entry.time_ms, entry.elapsed_ms))
            progress.term, changes = entry.term, dict[bytes, bytes | None]()
            self._report(len(entry.data))
            if not progress.switched_at:  # the first effect replaces what the calls have left
                is_switch = effects.switch_version(calls.decoded(entry.data)) is not None
                progress.switched_at = entry.index if is_switch else 0
                has_calls = has_calls or (bool(entry.data) and not is_switch)
                continue
            applying = effects.Applying(self, progress, changes)
            if entry.data and applying.apply(effects.read_entry(entry.data)) and applying.accepted:
                yield Commit(entry.index, entry.time_ms, applying.accepted)
            self._write(changes)
        if has_calls and not progress.base:
            raise ConfigError(_OLD_CALLS)
        self._write({STATE: progress.pack()})

    def _write(self, changes: Mapping[bytes, bytes | None]) -> None:
        run = self._database.executemany
        run("DELETE FROM rows WHERE key = ?", ([k] for k, row in changes.items() if row is None))
        run(
            "REPLACE INTO rows VALUES (?, ?)",
            (one for one in changes.items() if one[1] is not None),
        )


@contextmanager
def rows_along(
    log_range: LogRange, scratch: Path, report: Callable[[int], object] = lambda _: None
) -> Iterator[PastRows]:
    """Yield the rows of an application at the snapshot; `report` is told of the bytes read."""
    if not log_range.format.startswith("machine "):
        raise ConfigError(
            f"expected the data of a Machine, observed the format {log_range.format!r}"
        )
    try:
        with closing(sqlite3.connect(scratch / "rows")) as database:
            yield PastRows(database, log_range, report)
    except sqlite3.Error as exc:
        raise StorageError(
            f"{scratch}: cannot keep a copy of the rows: {exc}", path=scratch
        ) from exc


@contextmanager
def rows_at(
    log_range: LogRange, scratch: Path, report: Callable[[int], object] = lambda _: None
) -> Iterator[PastRows]:
    """Yield the rows of an application at the end of a log range."""
    with rows_along(log_range, scratch, report) as rows:
        for _ in rows.commits():
            pass
        yield rows


def keys_at(log_range: LogRange, scratch: Path) -> PublishedSnapshot:
    """Return a snapshot of a key-value store at the end of a log range; it is replayed in memory."""
    if (
        log_range.snapshot
        and log_range.snapshot.metadata.last_included.index == log_range.last.index
    ):
        return log_range.snapshot
    store, machine = SnapshotStore(scratch / "replayed"), backend_source("memory").create(scratch)
    store.open()

    async def replay() -> PublishedSnapshot:
        if snapshot := log_range.snapshot:
            await machine.apply_snapshot_from_file(snapshot.metadata, snapshot.directory)
        while block := await in_thread(next, log_range.blocks, None):
            await machine.apply_chunk(block)
        directory = store.new_directory("restored")
        return store.publish(directory, await snapshot_into(directory, machine))

    machine.start()
    try:
        return run_in_new_loop(replay())
    finally:
        machine.stop()
