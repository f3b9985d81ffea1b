"""An SQLite file as the destination of a mirror; see `Database` for the methods."""

import os
import re
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

from dengine_sm._base.platform import lock
from dengine_sm._base.progress import ProgressLog
from dengine_sm._base.sql_names import distinct, quoted
from dengine_sm.application._hosted.mirror.column_types import SQLITE
from dengine_sm.application._hosted.mirror.database import BusyError, UnavailableError, logger
from dengine_sm.application._inspect.tabular import MOST_COLUMNS
from dengine_sm.errors import ConfigError
from dengine_sm.files import storage_errors

_BUSY_S = 0.1
"""How long SQLite waits for a lock at a time. No signal is handled meanwhile."""
_ATTEMPTS = 20
"""How often a checkpoint waits that long for readers, before the mirror writes again."""
_WAL_BYTES = 16 << 20
_SIZES = f"journal_size_limit={_WAL_BYTES}", "wal_autocheckpoint=4000", "cache_size=2000"
"""A checkpoint is due after 4,000 pages, which is about `_WAL_BYTES`, and 2,000 pages are cached.

A busy mirror exceeds SQLite's defaults in almost every transaction, and the extra writes and syncs
then slow a service on the same disk.
"""


class Sqlite:
    """A `Database` in WAL mode, in which readers never wait for the mirror."""

    types, most_columns, altering_blocks_readers = SQLITE, MOST_COLUMNS - 1, False

    qualified = staticmethod(quoted)
    altering = nullcontext[None]

    def __init__(self, path: Path) -> None:
        self.name, self._path, self._open = str(path), path.resolve(), ExitStack()
        with storage_errors(path, "create"), suppress(FileExistsError):
            self._path.touch(0o600, exist_ok=False)  # SQLite gives its other files this mode.
        self._inodes = {self._path: self._path.stat().st_ino}
        self._wal, self._wal_bytes = Path(f"{self._path}-wal"), 0
        with self._errors():
            self._connection = sqlite3.connect(self._path, timeout=_BUSY_S, isolation_level=None)

    def close(self) -> None:
        # A checkpoint that fails here loses no commit.
        with closing(self._connection), suppress(ConfigError, UnavailableError):
            self._open.close()

    def claim(self) -> None:
        # A lock on the database's own file would interfere with SQLite's locks.
        with storage_errors(self._path, "lock"):
            fd = os.open(f"{self._path}.lock", os.O_CREAT | os.O_RDWR, 0o600)
            self._open.callback(os.close, fd)
            try:
                lock(fd, is_shared=False)
            except BlockingIOError:
                raise BusyError("the file is locked") from None
        for one in ("journal_mode=WAL", "synchronous=NORMAL", *_SIZES):
            self.run(f"PRAGMA {one}")
        self._open.callback(self._empty_wal)  # SQLite does so only for the last connection.

    def names(self, wanted: Sequence[str], *, of_tables: bool) -> list[str]:
        return distinct(wanted, reserved="sqlite_") if of_tables else distinct(wanted)

    def tables(self) -> dict[str, str]:
        found = self.run("SELECT name, sql FROM sqlite_master WHERE type IN ('table', 'view')")
        return {name: sql for name, sql in found if not name.startswith("sqlite_")}

    def dependents(self, table: str, column: str = "") -> list[str]:
        # SQLite records no dependencies, so any object counts whose definition has these names.
        words = [rf"(?i)(?<!\w){re.escape(one)}(?!\w)" for one in (table, column or table)]
        query = "SELECT type || ' ' || name, sql FROM sqlite_master WHERE type != 'table'"
        found = self.run(f"{query} AND sql NOT NULL")
        return [name for name, sql in found if all(re.search(word, sql) for word in words)]

    def run(self, statement: str, *values: object) -> list[Any]:
        named, progress = {str(n): one for n, one in enumerate(values, 1)}, ProgressLog(logger)
        with self._errors():
            while True:
                try:
                    return self._connection.execute(statement, named).fetchall()
                except sqlite3.OperationalError as exc:
                    if not exc.sqlite_errorname.startswith("SQLITE_BUSY"):
                        raise
                    progress.info("%s: waiting for another program's lock", self.name)

    @contextmanager
    def transaction(self) -> Iterator[None]:
        for file in (self._path, self._wal):
            inode = file.stat().st_ino if file.exists() else None
            if inode is None or inode != self._inodes.setdefault(file, inode):
                raise UnavailableError(f"{file}: the file was deleted or replaced")
        # A long reader makes each attempt wait in vain, so one is due only at each power of two.
        before, self._wal_bytes = self._wal_bytes, self._wal.stat().st_size
        if self._wal_bytes.bit_length() > max(before, _WAL_BYTES).bit_length():
            self._empty_wal()
        self.run("BEGIN IMMEDIATE")
        with self._errors(), self._connection:
            yield

    def retype(self, table: str, column: str, old: str, new: str) -> None:
        # SQLite cannot change a type, so the table is created again, with its indexes and triggers.
        query = "SELECT sql FROM sqlite_master WHERE tbl_name = $1 COLLATE NOCASE AND sql NOT NULL"
        created, *others = self.run(f"{query} ORDER BY type != 'table'", table)
        before, after = (f", {quoted(column)} {one}".rstrip() for one in (old, new))
        self.run(f"DROP TABLE {quoted(table)}")
        for (definition,) in [[created[0].replace(before, after)], *others]:
            self.run(definition)

    def delete(self, table: str, ids: Sequence[bytes]) -> None:
        with self._errors():
            self._connection.executemany(f"DELETE FROM {quoted(table)} WHERE _id = ?", zip(ids))

    def insert(self, table: str, columns: Iterable[str], rows: Iterable[Sequence[Any]]) -> None:
        names = [*map(quoted, columns)]
        into = f"{quoted(table)} ({', '.join(names)}) VALUES ({', '.join('?' * len(names))})"
        with self._errors():
            self._connection.executemany(f"INSERT INTO {into}", rows)

    def erase(self, tables: Sequence[str]) -> Iterator[str]:
        if self.run("SELECT 1 FROM sqlite_master WHERE name = 'sqlite_stat4'"):
            self.run("DELETE FROM sqlite_stat4")  # These statistics are samples of the values.
        self.run("VACUUM")
        while not self._empty_wal():
            yield "the open transactions of readers"

    def _empty_wal(self) -> bool:
        """Move all commits from the WAL into the file, and tell whether readers have allowed it.

        Readers whose transactions overlap leave the WAL only while nothing is written to it.
        """
        return not all(self.run("PRAGMA wal_checkpoint(TRUNCATE)")[0][0] for _ in range(_ATTEMPTS))

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.Error as exc:
            text = f"{self.name}: {exc}"
            if getattr(exc, "sqlite_errorname", "").startswith(("SQLITE_FULL", "SQLITE_IOERR")):
                raise UnavailableError(text) from exc
            raise ConfigError(text) from exc
