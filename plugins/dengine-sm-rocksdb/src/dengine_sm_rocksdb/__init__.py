"""The backend `rocksdb`, which stores all rows in one RocksDB database.

RocksDB's write-ahead log is turned off, because the node has a log of its own. New rows stay in
memory until 16 MiB of them become a table file, which RocksDB syncs. After a kill or a power loss,
the state is that of the latest table file, and the node replays the entries after it.

This module is the engine and its hook. `on_python_rocksdb.py` and `on_rocksdict.py` give the same
two classes for RocksDB's two bindings, and the version of Python selects one of them.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

from dengine_sm.contract import Survives
from dengine_sm.kv import Engine, key_value_backend
from dengine_sm.plugin_support import old_names
from dengine_sm.plugins import Backend, hookimpl
from dengine_sm_rocksdb.options import Compression, RocksDBOptions

try:
    if sys.version_info < (3, 13):
        from dengine_sm_rocksdb.on_python_rocksdb import Cursor, Database
    else:
        from dengine_sm_rocksdb.on_rocksdict import Cursor, Database
except ModuleNotFoundError as exc:
    raise ModuleNotFoundError(
        f"this Python has no binding of RocksDB ({exc}). On Python 3.11 to 3.14 with the GIL, "
        "install dengine-sm-rocksdb with its dependencies; otherwise choose another backend, such "
        "as 'sqlite'",
        name=exc.name,
    ) from exc

__all__ = ["Compression", "RocksDBEngine", "RocksDBOptions", "RocksDBView", "dengine_sm_backends"]

_Row = tuple[bytes, bytes]
"""A key and its value."""

_FIRST_PAGE_ROWS = 64
"""The first page of a scan is short, because many callers need only the first rows."""
_PAGE_BYTES = 1 << 20
_FILES_AT_START = 6
"""How many descriptors have to be free before RocksDB starts."""


class RocksDBView:
    """The rows at one point in time, which an iterator of RocksDB keeps from its creation on."""

    def __init__(self, cursor: Cursor) -> None:
        self._rows = cursor.rows
        self.close = cursor.close

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None when it is absent."""
        for found, value in self._rows(key):
            return value if found == key else None
        return None

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of a range, in key order."""
        # All reads of a view share one iterator, which the caller may move between two rows. So the
        # scan reads whole pages, and seeks the start of each.
        count = _FIRST_PAGE_ROWS
        while page := self._page(start, stop, count):
            yield from page

            last_key, _ = page[-1]
            start = last_key + b"\0"
            count *= 4

    def _page(self, start: bytes, stop: bytes | None, count: int) -> list[_Row]:
        """Return the first `count` rows of a range, or fewer if they are large."""
        page: list[_Row] = []
        size = 0

        for key, value in self._rows(start):
            if stop is not None and key >= stop:
                break
            if len(page) == count or size >= _PAGE_BYTES:
                break

            page.append((key, value))
            size += len(key) + len(value)

        return page


class RocksDBEngine(Engine):
    """A storage engine that keeps its rows in the default column family of a RocksDB database."""

    has_checksums = True

    def __init__(self, directory: Path, options: RocksDBOptions | None = None) -> None:
        self._tuning = options or RocksDBOptions()
        self._directory = directory

    def open(self) -> None:
        """Open the database, or create it in an empty directory."""
        _require_free_descriptors()
        self._database = Database(self._directory, self._tuning)

        # Reads go straight to the binding, which saves one call for each.
        self.get = self._database.get  # type: ignore[method-assign]  # the signatures are equal

    def close(self) -> None:
        """Close the database."""
        self._database.close()

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None when it is absent."""
        return self._database.get(key)

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values of several keys."""
        return self._database.get_many(keys)

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Set and delete rows, in one atomic write batch."""
        self._database.write(rows)

    def flush(self) -> None:
        """Write the rows that are still in memory to a table file."""
        self._database.flush()

    def view(self) -> RocksDBView:
        """Return a view of the present rows."""
        return RocksDBView(self._database.cursor())


def _require_free_descriptors() -> None:
    """Raise `OSError` if the process has too few free descriptors for RocksDB's start.

    If RocksDB runs out of them early in its start, it reports a wrong cause, and then refuses the
    directory until the process ends.
    """
    with ExitStack() as files:
        for _ in range(_FILES_AT_START):
            files.enter_context(open(os.devnull, "rb", buffering=0))


@hookimpl
def dengine_sm_backends() -> list[Backend]:
    """Register the backend `rocksdb`."""
    backend = key_value_backend(
        "rocksdb",
        RocksDBEngine,
        survives=Survives.POWER_LOSS,
        options=RocksDBOptions,
        summary="on disk, for many writes and more data than memory",
    )
    return [backend]


old_names(
    __name__,
    {
        "create_rocksdb": (
            "dengine_sm_rocksdb._compat:create_rocksdb",
            "select the backend by name",
        ),
        "Binding": ("dengine_sm_rocksdb._compat:Binding", "the Python version decides"),
    },
)
