"""The backend `sled`: all rows in the default tree of a sled database."""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path

import attrs

from dengine_sm import Backend, StorageError, Survives, hookimpl
from dengine_sm.kv import Engine, KeyValueOptions, View, key_value_backend
from dengine_sm_sled._sled import Database
from dengine_sm_sled._view import SledView

__all__ = ["SledEngine", "SledOptions", "dengine_sm_backends"]

_UNLOCK_TIMEOUT_S = 5.0
_UNLOCK_POLL_S = 0.002
_SPARE_BYTES = 8 << 20
"""The room that a write needs beyond its values, because sled also rewrites their neighbours."""


@attrs.frozen
class SledOptions(KeyValueOptions):
    """The `[state_machine.options]` of this backend."""

    cache_bytes: int = attrs.field(default=64 << 20, validator=attrs.validators.ge(1 << 20))
    """The size of sled's page cache."""


class SledEngine(Engine):
    """Stores each write as one batch of sled.

    `has_checksums` stays off, because sled drops a damaged part of its log without an error.
    """

    def __init__(self, directory: Path, options: SledOptions | None = None) -> None:
        self._directory = directory
        self._options = options or SledOptions()

        # The lock makes a write and the views' copies of its old values one step for readers.
        self._lock = threading.Lock()
        self._views: set[SledView] = set()

    def open(self) -> None:
        """Open the database, unless sled would hang in this process."""
        if os.getpid() != _process_with_sleds_threads():
            raise StorageError(
                "this process was forked after its parent had used sled, so it does not have "
                "sled's threads; fork before the first use of sled"
            )

        self._database = Database(self._directory, self._options.cache_bytes)

    def close(self) -> None:
        """Close the database, which flushes it if it can.

        sled repeats an I/O error until it is reopened. So a call of `flush` here would raise after
        a failed write, which is just when the node has to close the engine.
        """
        self._database.close()
        _wait_until_unlocked(self._directory / "db")

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None if it is absent."""
        with self._lock:
            return self._database.get(key)

    def view(self) -> View:
        """Pin the present state."""
        view = SledView(self._database, self._lock, on_close=self._views.discard)

        with self._lock:
            self._views.add(view)

        return view

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Set and delete rows atomically."""
        _require_room(self._directory, sum(len(value) for value in rows.values() if value))

        with self._lock:
            for view in self._views:
                view.preserve(rows)

            self._database.write(list(rows.items()))

    def flush(self) -> None:
        """Write out sled's buffer, which a killed process would lose."""
        self._database.flush()


@cache
def _process_with_sleds_threads() -> int:
    """Return the id of the process that first opened sled; a forked child inherits the answer.

    sled starts its threads once, and they outlive every database. A fork does not copy them.
    """
    return os.getpid()


def _require_room(directory: Path, size_bytes: int) -> None:
    """Refuse a write that may not fit on the disk, so that the node can wait for room.

    sled keeps a large page in a file of its own. If it cannot write that file, every later flush
    hangs, and so does closing the database.
    """
    if shutil.disk_usage(directory).free < size_bytes + _SPARE_BYTES:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(directory))


def _wait_until_unlocked(path: Path) -> None:
    """Wait until sled's threads have released the file, so that it can be opened again.

    The wait has a limit, because a child that was forked meanwhile holds the lock until it exits.
    The next `open` then reports the lock.
    """
    deadline_s = time.monotonic() + _UNLOCK_TIMEOUT_S

    while _is_locked(path) and time.monotonic() < deadline_s:
        time.sleep(_UNLOCK_POLL_S)


def _is_locked(path: Path) -> bool:
    # `close` must succeed even if the file is gone or cannot be opened.
    with suppress(OSError), path.open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True

    return False


@hookimpl
def dengine_sm_backends() -> list[Backend]:
    """Register the engine under the name of its entry point."""
    backend = key_value_backend(
        "sled",
        SledEngine,
        # sled syncs neither its file `conf` nor its directory, so a power failure can lose a flush.
        survives=Survives.KILL,
        options=SledOptions,
        summary="on disk, in sled; an example of a native plugin",
        contract_version=2,
    )
    return [backend]
