"""RocksDB through the module `rocksdb`: python-rocksdb, or its fork faust-streaming-rocksdb.

Its objects crash the process when they are freed after their database was closed. So each has one
owner, which lets go of it in `close`, and no function keeps one in a variable, where the traceback
of an error would find it.
"""

from __future__ import annotations

import logging
import os
import shutil
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, cast

import rocksdb

from dengine_sm_rocksdb.options import Compression, RocksDBOptions

_OPENING_OR_CLOSING = threading.Lock()
"""`close` closes every descriptor of its directory, so no thread may open that meanwhile."""


class Cursor:
    """Reads the state of the moment in which it was made."""

    def __init__(self, database: Any) -> None:
        self._rows = database.iteritems(verify_checksums=True)

    def rows(self, start: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows from a key on."""
        self._rows.seek(start)
        return cast("Iterator[tuple[bytes, bytes]]", self._rows)

    def close(self) -> None:
        """Free it."""
        del self._rows


class Database:
    """An open database."""

    def __init__(self, directory: Path, tuning: RocksDBOptions | None = None) -> None:
        tuning = tuning or RocksDBOptions()
        self._path = os.path.realpath(directory)
        bits = tuning.bloom_bits_per_key
        compression = "no" if tuning.compression is Compression.NONE else tuning.compression.value
        if tuning.compression is Compression.ZSTD:
            logging.getLogger("dengine_sm.rocksdb").warning(
                "compression 'zstd' needs Python 3.13 or newer, whose binding has it; using 'lz4'"
            )
            compression = "lz4"
        table = rocksdb.BlockBasedTableFactory(
            filter_policy=rocksdb.BloomFilterPolicy(bits) if bits else None,
            block_cache=rocksdb.LRUCache(tuning.block_cache_bytes),
        )
        options = rocksdb.Options(
            create_if_missing=True,
            write_buffer_size=tuning.write_buffer_bytes,
            arena_block_size=64 << 10,
            manifest_preallocation_size=64 << 10,  # 4 MiB took most of the time of a start
            compression=getattr(rocksdb.CompressionType, f"{compression}_compression"),
            table_factory=table,
            row_cache=rocksdb.LRUCache(64 << 20),  # halves the time of a read that finds its row
        )
        with _OPENING_OR_CLOSING:
            self._database = rocksdb.DB(self._path, options)

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None when it is absent."""
        # The second argument is `verify_checksums`, which takes longer as a keyword.
        value: bytes | None = self._database.get(key, True)
        return value

    def cursor(self) -> Cursor:
        """Pin the present state."""
        return Cursor(self._database)

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values of several keys."""
        return [*map(self._database.multi_get(keys, verify_checksums=True).get, keys)]

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Set and delete rows, all at once."""
        batch = rocksdb.WriteBatch()
        for key, value in rows.items():
            if value is None:
                batch.delete(key)
            else:
                batch.put(key, value)
        self._database.write(batch, disable_wal=True)

    def flush(self) -> None:
        """Write a table file: a checkpoint does, and there is no other call for it."""
        checkpoint = os.path.join(self._path, "flushed")
        shutil.rmtree(checkpoint, ignore_errors=True)
        rocksdb.Checkpoint(self._database).create_checkpoint(checkpoint)
        shutil.rmtree(checkpoint)

    def close(self) -> None:
        """Write a table file if the disk has room, and close."""
        with _OPENING_OR_CLOSING:
            self._database.close()
            _close_descriptors_of(self._path)  # the binding forgets that of the directory


def _close_descriptors_of(directory: str) -> None:
    for fd in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):  # closed by now
            if os.path.samestat(os.fstat(fd), os.stat(directory)):
                os.close(fd)
