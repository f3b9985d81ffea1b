"""The backend `rocksdb`: all rows in one RocksDB database.

RocksDB writes no log of its own: the node has one. New rows are in memory until 16 MiB of them
become a table file, which is synced. So the state survives a killed process and a power failure:
it is then as of the latest table file, and the node applies what followed.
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

_PAGE_BYTES = 1 << 20
_FILES_AT_START = 6


class RocksDBView:
    """A native iterator, which pins the state of the moment in which it was made."""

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
        count = 64  # many callers need the first rows only
        while page := self._page(start, stop, count):
            yield from page
            start = page[-1][0] + b"\0"
            count *= 4

    def _page(self, start: bytes, stop: bytes | None, count: int) -> list[tuple[bytes, bytes]]:
        page: list[tuple[bytes, bytes]] = []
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
    """Rows in the default column family."""

    has_checksums = True

    def __init__(self, directory: Path, options: RocksDBOptions | None = None) -> None:
        self._tuning = options or RocksDBOptions()
        self._directory = directory

    def open(self) -> None:
        """Open the database."""
        # RocksDB misreports running out of descriptors early in its start, and then even refuses
        # the directory until the process ends. So the shortage is met here first.
        with ExitStack() as files:
            for _ in range(_FILES_AT_START):
                files.enter_context(open(os.devnull, "rb", buffering=0))
        self._database = Database(self._directory, self._tuning)
        self.get = self._database.get  # type: ignore[method-assign]  # without a call between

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
        """Set and delete rows, all at once."""
        self._database.write(rows)

    def flush(self) -> None:
        """Write a table file."""
        self._database.flush()

    def view(self) -> RocksDBView:
        """Pin the present state."""
        return RocksDBView(self._database.cursor())


@hookimpl
def dengine_sm_backends() -> list[Backend]:
    """Return the backend."""
    summary = "on disk, for many writes and more data than memory"
    survives = Survives.POWER_LOSS
    return [
        key_value_backend(
            "rocksdb", RocksDBEngine, survives=survives, options=RocksDBOptions, summary=summary
        )
    ]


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
