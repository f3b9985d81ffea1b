"""RocksDB through the module `rocksdb`: python-rocksdb, or its fork faust-streaming-rocksdb.

The objects of this binding crash the process if they are freed after their database was closed. So
each object has one owner, which drops it in `close`. No function keeps such an object in a local
variable, where the traceback of an error or an unfinished generator would keep it alive.

In the calls that read, the arguments `True` are `verify_checksums` and `fill_cache`, in that order.
They are passed by position, because keywords would take longer.
"""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path

import rocksdb

from dengine_sm_rocksdb._limits import (
    LOG_FILE_BYTES,
    LOG_FILES,
    ROW_CACHE_BYTES,
    common_compression,
)
from dengine_sm_rocksdb.options import Compression, RocksDBOptions

_FIRST_LEVEL_BYTES = 64 << 20
"""The size of RocksDB's level 1.

Each compaction of level 0 rewrites all of level 1, and needs room for both the old and new files.
"""
_TABLE_FILE_BYTES = 16 << 20
"""The size of a table file in level 1. A compaction of small files needs little room."""
_TABLE_FILE_GROWTH = 2
"""The factor by which table files grow from one level to the next.

Each file stays open, so larger files save file descriptors.
"""

_OPENING_OR_CLOSING = threading.Lock()
"""Keeps other threads from opening a database while `Database.close` runs.

That method closes every descriptor of its directory, whichever database has opened it.
"""


class Cursor:
    """Reads the rows as they were when the cursor was created.

    No iterator gets an upper bound, because the binding never frees the memory of a bound.
    """

    def __init__(self, database: rocksdb.DB) -> None:
        self._database = database
        self._snapshot = database.snapshot()

        # Many views scan nothing, so each iterator is created at its first use.
        self._rows: rocksdb.BaseIterator = None
        self._keys: rocksdb.BaseIterator = None

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None when it is absent."""
        value: bytes | None = self._database.get(key, True, True, self._snapshot)
        return value

    def rows(self, start: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows from the key `start` on.

        Before it yields a row, the binding's iterator has already moved on to the next row.
        """
        self._seek_row(start)
        while row := next(self._rows, None):
            yield row

    def rows_through(self, start: bytes, last: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows from the key `start` through the key `last`, without moving ahead.

        The key `last` has to exist. Otherwise the iterator could pass the end of the database, and
        its `get` may then crash the process.
        """
        if start > last:
            return

        self._seek_row(start)
        while True:
            row = self._rows.get()
            yield row

            if row[0] == last:
                return
            next(self._rows)

    def first_row(self, start: bytes) -> tuple[bytes, bytes] | None:
        """Return the first row from the key `start` on, without moving past that row."""
        self._require_keys()
        self._keys.seek(start)

        # The binding cannot tell whether the seek has found a row. If there is none, the iterator
        # still returns a key: its own copy of `start`, or of a deleted key that it has skipped.
        # Such a key has no value, so the lookup tells the two cases apart.
        key = self._keys.get()
        value = self.get(key)
        return None if value is None else (key, value)

    def keys_before(self, stop: bytes) -> Iterator[bytes]:
        """Yield the keys before `stop`, backwards.

        The caller must not ask for a key before the one that `first_row` has returned.
        """
        self._require_keys()
        self._keys.seek_for_prev(stop)
        while True:
            if (key := self._keys.get()) != stop:
                yield key
            next(reversed(self._keys))

    def _seek_row(self, start: bytes) -> None:
        if self._rows is None:
            self._rows = self._database.iteritems(None, True, True, self._snapshot)

        self._rows.seek(start)

    def _require_keys(self) -> None:
        if self._keys is None:
            self._keys = self._database.iterkeys(None, True, True, self._snapshot)

    def release_files(self) -> None:
        """Free the iterators, which keep RocksDB from deleting the table files it has replaced.

        The caller must not resume any generator that it has got from this cursor before.
        """
        self._rows = self._keys = None

    def close(self) -> None:
        """Free the iterators and the snapshot."""
        del self._rows, self._keys, self._snapshot, self._database


class Database:
    """An open database."""

    def __init__(self, directory: Path, tuning: RocksDBOptions | None = None) -> None:
        self._path = os.path.realpath(directory)
        options = _native_options(tuning or RocksDBOptions())

        with _OPENING_OR_CLOSING:
            self._database = rocksdb.DB(self._path, options)

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None when it is absent."""
        value: bytes | None = self._database.get(key, True)
        return value

    def cursor(self) -> Cursor:
        """Return a cursor over the present rows."""
        return Cursor(self._database)

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values of several keys."""
        found = self._database.multi_get(keys, verify_checksums=True)
        return list(map(found.get, keys))

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Set and delete rows, in one atomic write batch."""
        batch = rocksdb.WriteBatch()
        for key, value in rows.items():
            if value is None:
                batch.delete(key)
            else:
                batch.put(key, value)

        self._database.write(batch, disable_wal=True)

    def flush(self) -> None:
        """Write the rows that are still in memory to a table file."""
        # This binding has no call to flush, but creating a checkpoint flushes as its first step.
        checkpoint = os.path.join(self._path, "flushed")
        shutil.rmtree(checkpoint, ignore_errors=True)

        rocksdb.Checkpoint(self._database).create_checkpoint(checkpoint)
        shutil.rmtree(checkpoint)

    def close(self) -> None:
        """Write a table file if the disk has room, and close the database."""
        with _OPENING_OR_CLOSING:
            if self._database is None:
                return

            self._database.close()
            self._database = None  # the binding's closed database still has its block cache
            _close_descriptors_of(self._path)


def _native_options(tuning: RocksDBOptions) -> rocksdb.Options:
    """Convert the backend's options to those of the binding."""
    compression = _compression_name(tuning.compression)
    bits = tuning.bloom_bits_per_key
    table = rocksdb.BlockBasedTableFactory(
        filter_policy=rocksdb.BloomFilterPolicy(bits) if bits else None,
        block_cache=rocksdb.LRUCache(tuning.block_cache_bytes),
        # The binding's RocksDB computes the default, CRC-32C, without the processor's help.
        checksum="xxhash",
    )

    return rocksdb.Options(
        create_if_missing=True,
        write_buffer_size=tuning.write_buffer_bytes,
        arena_block_size=64 << 10,
        # The default of 4 MiB takes most of the time of a start.
        manifest_preallocation_size=64 << 10,
        compression=getattr(rocksdb.CompressionType, f"{compression}_compression"),
        table_factory=table,
        max_bytes_for_level_base=_FIRST_LEVEL_BYTES,
        target_file_size_base=_TABLE_FILE_BYTES,
        target_file_size_multiplier=_TABLE_FILE_GROWTH,
        # The default is slow to compact delete markers that cover large rows, as in the history.
        compaction_pri=rocksdb.CompactionPri.by_compensated_size,
        # This cache halves the time of a read that finds its row there.
        row_cache=_row_cache(),
        max_log_file_size=LOG_FILE_BYTES,
        keep_log_file_num=LOG_FILES,
    )


@cache
def _row_cache() -> rocksdb.LRUCache:
    """Return the one row cache that all databases of this process share.

    It is shared because the binding never frees the row cache of a closed database. The databases
    cannot see each other's rows, since RocksDB prefixes their cache keys with a unique number.
    """
    return rocksdb.LRUCache(ROW_CACHE_BYTES)


def _compression_name(compression: Compression) -> str:
    """Return the binding's name of a compression; `zstd`, which it lacks, becomes `lz4`."""
    if compression is Compression.NONE:
        return "no"

    return str(common_compression(compression).value)


def _close_descriptors_of(directory: str) -> None:
    """Close the descriptors of a database's directory, which the binding leaves open."""
    for fd in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):  # the descriptor may be closed by now
            if os.path.samestat(os.fstat(fd), os.stat(directory)):
                os.close(fd)
