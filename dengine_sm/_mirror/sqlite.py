"""An SQLite file as the destination of a mirror; see `Database` for the methods."""

import os
import re
import sqlite3
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any

from dengine_sm._base.reporting.progress import ProgressLog
from dengine_sm._base.system.platform import lock
from dengine_sm._base.text.sql_names import distinct, quoted
from dengine_sm._mirror import sqlite_objects
from dengine_sm._mirror.column_types import SQLITE
from dengine_sm._mirror.database import (
    BusyError,
    RefusedError,
    UnavailableError,
    logger,
)
from dengine_sm._mirror.warning import Topic, Warnings
from dengine_sm.application._inspect.tabular import MOST_COLUMNS
from dengine_sm.errors import ConfigError
from dengine_sm.files import storage_errors

_BUSY_S = 0.1
"""How long SQLite waits for a lock at a time. No signal is handled meanwhile."""
_ATTEMPTS = 20
"""How many checkpoints are tried to empty the WAL, each waiting `_BUSY_S` for readers, before the
mirror gives up and writes again.
"""
_AGAIN_S = 15.0
"""The seconds between attempts to empty the WAL, while a warning says that the WAL grows."""
_WAL_BYTES = 16 << 20
_SIZES = f"journal_size_limit={_WAL_BYTES}", "wal_autocheckpoint=4000", "cache_size=2000"
"""A checkpoint is due after 4,000 pages, which is about `_WAL_BYTES`, and 2,000 pages are cached.

A busy mirror exceeds SQLite's defaults in almost every transaction, and the extra writes and syncs
then slow a service on the same disk.
"""
_CAN_DROP_COLUMNS = sqlite3.sqlite_version_info >= (3, 35, 5)
"""`DROP COLUMN` came with 3.35.0, and could damage a database before 3.35.5."""
_MISSING = re.compile("no such |unknown function|has no column")
"""Matches the errors of a wrong statement, which no correction of a row can cure."""


class Sqlite:
    """A `Database` in WAL mode, in which readers never wait for the mirror."""

    types = SQLITE
    most_columns = MOST_COLUMNS - 1
    altering_blocks_readers = False
    is_sqlite = True
    formats: Sequence[str] = "mirror/1", "mirror/2", "mirror/3"
    is_pooled = False

    qualified = staticmethod(quoted)

    def __init__(self, path: Path) -> None:
        self.name = str(path)
        self._path = path.resolve()
        self._open = ExitStack()
        with storage_errors(path, "create"), suppress(FileExistsError):
            self._path.touch(0o600, exist_ok=False)  # SQLite gives its other files this mode.

        self._inodes = {self._path: self._path.stat().st_ino}
        self._wal = Path(f"{self._path}-wal")
        self._wal_bytes = 0
        self._emptied_s = 0.0
        self._is_wal_held = False
        """Whether readers have made the last attempt to empty the WAL fail."""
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

        for pragma in ("journal_mode=WAL", "synchronous=NORMAL", *_SIZES):
            self.run(f"PRAGMA {pragma}")

        self.tables()  # The first read creates the files beside the database.
        self._share_side_files()
        self._open.callback(self._stop)

    def _stop(self) -> None:
        """Empty the WAL before a close, and keep the files `-wal` and `-shm` where that helps.

        SQLite would delete these files, but a reader needs them, and may be unable to create them.
        """
        self._empty_wal()
        self._require_same_files()
        self._share_side_files()

        # The files are not kept if the database is private and others may write to its directory.
        # A user who is given access to the database later could create both files, but would be
        # locked out by private ones.
        directory = self._path.parent.stat()
        may_others_create = directory.st_mode & 0o022 or directory.st_uid != os.geteuid()
        if may_others_create and not self._path.stat().st_mode & 0o044:
            return

        # The last connection to close deletes both files, unless it is read-only. So a read-only
        # connection is made the last.
        address = f"{self._path.as_uri()}?mode=ro"
        with self._errors(), closing(sqlite3.connect(address, uri=True)) as last:
            last.execute("PRAGMA schema_version").fetchall()
            self._connection.close()

    def _share_side_files(self) -> None:
        """Give `-wal` and `-shm` the mode and the group of the database, if that is allowed."""
        for file in (self._wal, Path(f"{self._path}-shm")):
            with suppress(OSError):
                database = self._path.stat()
                os.chown(file, -1, database.st_gid)
                file.chmod(database.st_mode & 0o777)

    def _require_same_files(self) -> None:
        for file in (self._path, self._wal):
            inode = file.stat().st_ino if file.exists() else None
            if inode is None or inode != self._inodes.setdefault(file, inode):
                raise UnavailableError(f"{file}: the file was deleted or replaced")

    def names(self, wanted: Sequence[str], *, of_tables: bool) -> list[str]:
        return distinct(wanted, reserved="sqlite_") if of_tables else distinct(wanted)

    def tables(self) -> dict[str, str]:
        rows = self.run("SELECT name, sql FROM sqlite_master WHERE type IN ('table', 'view')")
        return {name: sql for name, sql in rows if not name.startswith("sqlite_")}

    def columns(self, table: str) -> list[str]:
        return [name for (name,) in self.run("SELECT name FROM pragma_table_info($1)", table)]

    def dependents(self, table: str, column: str = "") -> list[str]:
        self.run("SAVEPOINT probe")
        try:
            return sqlite_objects.dependents(self, table, column)
        finally:
            self._undo("probe")

    def definitions(self, table: str) -> dict[str, str]:
        table_sql = {"a generated column": self.tables().get(table, "")}
        return sqlite_objects.definitions(self, table) | table_sql

    def is_published(self, table: str) -> bool:
        return False

    def _undo(self, savepoint: str) -> None:
        if self._connection.in_transaction:  # A full disk ends the whole transaction.
            self.run(f"ROLLBACK TO {savepoint}")
            self.run(f"RELEASE {savepoint}")

    def run(self, statement: str, *values: object) -> list[Any]:
        named = {str(number): value for number, value in enumerate(values, 1)}
        progress = ProgressLog(logger)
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
        self._require_same_files()
        # While a long read is open, each attempt to empty the WAL waits in vain. So an attempt is
        # made only when the size of a large WAL has passed another power of two.
        before = self._wal_bytes
        self._wal_bytes = self._wal.stat().st_size
        if self._wal_bytes.bit_length() > max(before, _WAL_BYTES).bit_length():
            self._empty_wal()
        self.run("BEGIN IMMEDIATE")
        with self._errors(), self._connection:
            yield

    @contextmanager
    def altering(self, table: str) -> Iterator[None]:
        self.run("SAVEPOINT altering")
        try:
            yield
        except ConfigError:
            self._undo("altering")
            raise
        self.run("RELEASE altering")

    def inherit_grants(self, table: str, sources: Sequence[str]) -> None:
        pass  # SQLite has no grants.

    def retype(self, table: str, column: str, old: str, new: str) -> None:
        with self._created_again(table, _declaration(column, old), _declaration(column, new)):
            pass

    def drop_column(self, table: str, column: str, type: str) -> None:
        name = quoted(table)
        if _CAN_DROP_COLUMNS:
            self.run(f"ALTER TABLE {name} DROP COLUMN {quoted(column)}")
            return

        # The user's full-text index may refer to the rowids.
        kept = ", ".join(
            ["_rowid_", *(quoted(other) for other in self.columns(table) if other != column)]
        )
        self.run(f"CREATE TABLE _mirror_rows AS SELECT {kept} FROM {name}")
        with self._created_again(table, _declaration(column, type), ""):
            self.run(f"INSERT INTO {name} ({kept}) SELECT * FROM _mirror_rows")
        self.run("DROP TABLE _mirror_rows")

    @contextmanager
    def _created_again(self, table: str, before: str, after: str) -> Iterator[None]:
        """Create a table anew, with `before` replaced by `after` in its definition.

        Its indexes and triggers are created again after the block.
        """
        query = "SELECT sql FROM sqlite_master WHERE tbl_name = $1 COLLATE NOCASE AND sql NOT NULL"
        (created,), *others = self.run(f"{query} ORDER BY type != 'table'", table)
        self.run(f"DROP TABLE {quoted(table)}")
        self.run(created.replace(before, after))
        yield

        for (definition,) in others:
            self.run(definition)

    def delete(self, table: str, ids: Sequence[bytes]) -> None:
        with self._errors():
            self._connection.executemany(f"DELETE FROM {quoted(table)} WHERE _id = ?", zip(ids))

    def insert(self, table: str, columns: Iterable[str], rows: Iterable[Sequence[Any]]) -> None:
        names = [*map(quoted, columns)]
        into = f"{quoted(table)} ({', '.join(names)}) VALUES ({', '.join('?' * len(names))})"
        taken = count()
        counted = (row for row, _ in zip(rows, taken, strict=False))
        try:
            with self._errors():
                self._connection.executemany(f"INSERT INTO {into}", counted)
        except ConfigError as exc:
            # An SQL expression that fails for one value has the same error code as a wrong
            # statement, so the message has to tell them apart.
            is_of_value = _code_of(exc.__cause__) == "SQLITE_ERROR" and not _MISSING.search(
                str(exc)
            )
            if not (is_of_value or isinstance(exc, RefusedError)):
                raise
            refusal = RefusedError(str(exc))
            refusal.row_number = next(taken)
            raise refusal from exc

    def erase(self, tables: Sequence[str], warnings: Warnings) -> Iterator[str]:
        if self.run("SELECT 1 FROM sqlite_master WHERE name = 'sqlite_stat4'"):
            self.run("DELETE FROM sqlite_stat4")  # These statistics are samples of the values.
        self.run("VACUUM")
        while not self._empty_wal():
            yield "the open transactions of readers"

    def check_files(self, warnings: Warnings) -> None:
        if warnings.get(Topic.WAL) and time.monotonic() >= self._emptied_s + _AGAIN_S:
            self._empty_wal()
        self._is_wal_held = self._is_wal_held and not self._checkpoint()
        is_growing = self._is_wal_held and self._wal_bytes > _WAL_BYTES
        text = f"{self._wal} grows until a reader ends its transaction, or closes its cursor"
        warnings.set(Topic.WAL, text if is_growing else "")

    def _empty_wal(self) -> bool:
        """Move all commits from the WAL into the database file; return False if readers prevent it.

        This tries repeatedly without writing in between. Readers whose transactions overlap stop
        using the WAL only while nothing is written to it.
        """
        self._is_wal_held = not any(self._checkpoint() for _ in range(_ATTEMPTS))
        self._emptied_s = time.monotonic()
        return not self._is_wal_held

    def _checkpoint(self) -> bool:
        [(is_busy, _, _)] = self.run("PRAGMA wal_checkpoint(TRUNCATE)")
        return not is_busy

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.Error as exc:
            text = f"{self.name}: {exc}"
            if _code_of(exc).startswith(("SQLITE_FULL", "SQLITE_IOERR")):
                raise UnavailableError(text) from exc
            if _code_of(exc).startswith(("SQLITE_CONSTRAINT", "SQLITE_TOOBIG", "SQLITE_MISMATCH")):
                raise RefusedError(text) from exc
            raise ConfigError(text) from exc


def _code_of(error: BaseException | None) -> str:
    return getattr(error, "sqlite_errorname", "")


def _declaration(column: str, type: str) -> str:
    """Return a column's part of the statement that has created its table."""
    return f", {quoted(column)} {type}".rstrip()
