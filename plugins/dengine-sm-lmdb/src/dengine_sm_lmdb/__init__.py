"""The backend `lmdb`: all rows in one LMDB environment, `data.mdb`.

The state survives a killed process, not a power failure, after which the node rebuilds it. LMDB
never syncs: writes run on the event loop, and each commit would need two syncs.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import lmdb
from lmdb.verify import verify

from dengine_sm.contract import Survives
from dengine_sm.errors import CorruptionError
from dengine_sm.kv import Engine, key_value_backend
from dengine_sm.plugins import Backend, hookimpl

_MAP_BYTES = 1 << 40
"""Address space for the file, which grows as needed; less where the system has less."""
_MAX_READERS = 1024


class LMDBView:
    """A read transaction."""

    def __init__(self, environment: lmdb.Environment) -> None:
        self._transaction = environment.begin()
        self.get = self._transaction.get
        self.close = self._transaction.abort

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of a range, in key order."""
        cursor = self._transaction.cursor()
        if cursor.set_range(start or b"\0"):
            for key, value in cursor:
                if stop is not None and key >= stop:
                    return
                yield key, value


class LMDBEngine(Engine):
    """Rows in the main database of an environment."""

    max_key_bytes = 511

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._file = directory / "data.mdb"

    def open(self) -> None:
        """Check the file, and map it: LMDB trusts its pages, and may crash on a damaged one."""
        has_pages = self._file.exists() and self._file.stat().st_size
        if has_pages and (problems := verify(str(self._directory))):  # type: ignore[no-untyped-call]
            raise CorruptionError(f"{self._file}: is damaged or was cut: {problems[0]}")
        self._environment = self._map(_MAP_BYTES)

    def _map(self, size: int) -> lmdb.Environment:
        try:
            return lmdb.open(
                str(self._directory),
                map_size=size,
                max_readers=_MAX_READERS,
                max_spare_txns=1,
                sync=False,
            )
        except lmdb.MemoryError:
            return self._map(size // 2)

    def close(self) -> None:
        """Unmap the file."""
        self._environment.close()

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None when it is absent."""
        return self._environment.begin().get(key)

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values of several keys."""
        return [*map(self._environment.begin().get, keys)]

    def view(self) -> LMDBView:
        """Pin the present state."""
        return LMDBView(self._environment)

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Set and delete rows in one transaction."""
        try:
            with self._environment.begin(write=True) as transaction:
                changed: Any = rows
                if not all(rows.values()):
                    changed = {**rows}
                    for key in [key for key, value in rows.items() if value is None]:
                        transaction.delete(key)
                        del changed[key]
                transaction.cursor().putmulti(changed.items())  # faster than a call for each
        except lmdb.MapFullError as exc:
            raise OSError(errno.ENOSPC, f"the address space for the file is full: {exc}") from exc


@hookimpl
def dengine_sm_backends() -> list[Backend]:
    """Return the backend."""
    summary = "on disk, mapped into memory: the fastest reads; keys of at most 500 bytes"
    return [key_value_backend("lmdb", LMDBEngine, survives=Survives.KILL, summary=summary)]
