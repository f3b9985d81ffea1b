"""The factories of the first 0.1 preview for key-value machines that also work without a node."""

from __future__ import annotations

import errno
import os
import sqlite3
import threading
import warnings
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from dengine_sm._base.platform import lock
from dengine_sm._compat.ram_store import RamStore
from dengine_sm._compat.stores import _StoreEngine
from dengine_sm.errors import StorageLockedError
from dengine_sm.files import make_directory
from dengine_sm.kv import Engine, KeyValueStateMachine, MemoryEngine, View
from dengine_sm.storage._emptying import empty_directory
from dengine_sm.storage.engine import ExternalEngine


class _FileEngine(Engine):
    """An engine that keeps its rows in memory; `flush` saves the changed rows to a SQLite file."""

    def __init__(self, directory: Path, options: object = None) -> None:
        self._file = directory / "rows.sqlite"
        self._rows = MemoryEngine(directory)
        self._unsaved: dict[bytes, bytes | None] = {}
        self._lock = threading.Lock()

    def open(self) -> None:
        self._unsaved = {}
        if self._file.exists():
            with closing(sqlite3.connect(self._file)) as database:
                if database.execute("SELECT * FROM sqlite_master").fetchall():
                    self._rows.write(dict(database.execute("SELECT key, value FROM rows")))

    def close(self) -> None:
        with closing(self._rows):
            self.flush()

    def get(self, key: bytes) -> bytes | None:
        return self._rows.get(key)

    def view(self) -> View:
        return self._rows.view()

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        with self._lock:
            self._unsaved.update(rows)
            self._rows.write(rows)

    def flush(self) -> None:
        with self._lock:
            try:
                if self._unsaved:
                    self._save()
            except sqlite3.OperationalError as exc:  # the machine takes other errors for damage
                is_full = exc.sqlite_errorcode == sqlite3.SQLITE_FULL
                raise OSError(errno.ENOSPC if is_full else errno.EIO, str(exc)) from exc
            self._unsaved = {}

    def _save(self) -> None:
        with closing(sqlite3.connect(self._file)) as database, database:
            database.executescript(
                "PRAGMA synchronous = extra; PRAGMA fullfsync = on; BEGIN;"
                "CREATE TABLE IF NOT EXISTS rows (key BLOB PRIMARY KEY, value BLOB)"
            )
            database.executemany("REPLACE INTO rows VALUES (?, ?)", self._unsaved.items())
            deleted = [(key,) for key, value in self._unsaved.items() if value is None]
            database.executemany("DELETE FROM rows WHERE key = ?", deleted)


class _InSubdirectory(ExternalEngine):
    """An engine in `kv-3/`, which leaves the other files in its directory untouched."""

    def __init__(self, directory: Path, engine: Callable[..., Engine], options: Any) -> None:
        self._path = directory / "kv-3"
        self._stored = engine(self._path, options)
        self._engine: Engine = self._stored
        self.has_checksums = self._stored.has_checksums
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            durability = getattr(options, "durability", None)
        self._flushes_writes = getattr(durability, "value", durability) == "per_apply"

    def other_format(self) -> str | None:
        is_other = not self._path.exists() and any(self._path.parent.glob("*"))
        return "kv/1 or another format" if is_other else None

    def open(self) -> None:
        with ExitStack() as stack:
            if self.other_format():
                self._engine = MemoryEngine(self._path)
            else:
                make_directory(self._path)
                self._lock(stack)
                self._engine = self._stored
            self._engine.open()
            self._locked = stack.pop_all()

    def _lock(self, stack: ExitStack) -> None:
        directory = self._path.parent
        fd = os.open(directory, os.O_RDONLY)
        stack.callback(os.close, fd)
        try:
            lock(fd, is_shared=False)
        except BlockingIOError:
            text = f"{directory}: is in use by another state machine"
            raise StorageLockedError(text, path=directory) from None

    def clear(self) -> None:
        empty_directory(self._path)
        make_directory(self._path)

    def close(self) -> None:
        with self._locked:
            self._engine.close()

    def get(self, key: bytes) -> bytes | None:
        return self._engine.get(key)

    def view(self) -> View:
        return self._engine.view()

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        self._engine.write(rows)
        if self._flushes_writes:
            self.flush()

    def flush(self) -> None:
        self._engine.flush()


def create_on(
    engine: Callable[..., Engine], data_dir: Path, options: Any = None
) -> KeyValueStateMachine:
    """Return a key-value machine for use without a node, on `engine(directory, options)`."""
    directory = Path(data_dir)
    return KeyValueStateMachine(directory, _InSubdirectory(directory, engine, options), options)


def create_file(data_dir: Path, options: Any = None) -> KeyValueStateMachine:
    """Return a machine in memory that keeps what was flushed, also without a node."""
    return create_on(_FileEngine, data_dir, options)


def create_memory(data_dir: Path | None = None, options: Any = None) -> KeyValueStateMachine:
    """Return a machine in memory; both arguments are ignored."""
    return KeyValueStateMachine(Path("<memory>"), _StoreEngine(RamStore(), None))
