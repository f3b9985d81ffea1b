"""RocksDB through `rocksdict`: from Python 3.13 on, and before with the option `use_rocksdict`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from rocksdict import (
    BlockBasedOptions,
    Cache,
    ChecksumType,
    DBCompressionType,
    Options,
    Rdict,
    RdictIter,
    ReadOptions,
    WriteBatch,
    WriteOptions,
)

from dengine_sm_rocksdb._limits import (
    HAS_TWO_BINDINGS,
    LOG_FILE_BYTES,
    LOG_FILES,
    ROW_CACHE_BYTES,
    common_compression,
)
from dengine_sm_rocksdb.options import RocksDBOptions


class _Iterator:
    """The only owner of one of the binding's iterators.

    An iterator keeps the database open, so any other reference to it would defeat `close`.
    """

    _rows: RdictIter

    def rows(self, start: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows from the key `start` on, in key order."""
        self._rows.seek(start)
        while self._rows.valid():
            yield self._rows.key(), self._rows.value()
            self._rows.next()

        self._rows.status()  # this raises if the iterator has ended at a damaged block

    def close(self) -> None:
        """Free the iterator and all that it needs. A second call does nothing."""
        vars(self).clear()


class Cursor(_Iterator):
    """Reads the rows as they were when the cursor was created.

    No write may run during the constructor, so that its snapshot and its iterator agree.
    """

    def __init__(self, database: Rdict) -> None:
        self._database = database

        # In this binding, a snapshot's lookups ignore later writes, but its iterators show them.
        # So scans use an iterator of the database, which shows the rows as of its creation.
        self._snapshot = database.snapshot()
        self._rows = database.iter()

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None when it is absent."""
        try:
            value: bytes = self._snapshot[key]
        except Exception as exc:
            if exc.args == ("key not found",):  # the binding has no class for this error
                return None
            raise
        return value

    def release_files(self) -> None:
        """Do nothing. The iterator cannot be replaced, since a new one would show later writes."""

    def present_range(self, stop: bytes) -> _Range:
        """Return a new iterator over the rows before `stop`.

        It shows the present rows, including those that were written after this cursor was created.
        """
        return _Range(self._database, stop)


class _Range(_Iterator):
    """Reads the rows before a key, and looks at no deleted row after that key."""

    def __init__(self, database: Rdict, stop: bytes) -> None:
        options = ReadOptions()
        options.set_iterate_upper_bound(stop)
        self._rows = database.iter(options)
        self._stop = stop  # the iterator points into these bytes, but has no reference to them


class Database:
    """An open database."""

    def __init__(self, directory: Path, tuning: RocksDBOptions | None = None) -> None:
        options = _native_options(tuning or RocksDBOptions())

        # Unless the column family is named, the binding takes its options from the last start.
        self._database = Rdict(str(directory), options, {"default": options})
        self.get = self._database.get

        self._without_log = WriteOptions()
        self._without_log.disable_wal = True  # type: ignore[method-assign, assignment, unused-ignore]  # a property

    def cursor(self) -> Cursor:
        """Return a cursor over the present rows."""
        return Cursor(self._database)

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values of several keys."""
        return list(self._database.get(list(keys)) or ())

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Set and delete rows, in one atomic write batch."""
        batch = WriteBatch(raw_mode=True)
        for key, value in rows.items():
            if value is None:
                batch.delete(key)
            else:
                batch.put(key, value)

        self._database.write(batch, self._without_log)

    def flush(self) -> None:
        """Write the rows that are still in memory to a table file."""
        self._database.flush()

    def close(self) -> None:
        """Write a table file if the disk has room, and close the database."""
        # The other binding ignores an error here too. `flush` reports a full disk.
        with suppress(Exception):
            self._database.close()

        vars(self).clear()  # the binding's closed database still has its caches


def _native_options(tuning: RocksDBOptions) -> Options:
    """Convert the backend's options to those of the binding."""
    table = BlockBasedOptions()
    if tuning.bloom_bits_per_key:
        table.set_bloom_filter(tuning.bloom_bits_per_key, block_based=False)
    table.set_block_cache(Cache(tuning.block_cache_bytes))

    compression = tuning.compression
    if HAS_TWO_BINDINGS:
        # A node or a tool that runs without `use_rocksdict` may open these files with
        # python-rocksdb. So use only formats that its RocksDB 6.14 can read.
        table.set_format_version(5)
        table.set_checksum_type(ChecksumType.xxhash())
        compression = common_compression(compression)

    options = Options(raw_mode=True)
    options.create_if_missing(True)
    options.set_write_buffer_size(tuning.write_buffer_bytes)
    options.set_compression_type(getattr(DBCompressionType, compression.value)())
    options.set_arena_block_size(64 << 10)

    # The default of 4 MiB takes most of the time of a start.
    options.set_manifest_preallocation_size(64 << 10)
    # This cache halves the time of a read that finds its row there.
    options.set_row_cache(Cache(ROW_CACHE_BYTES))

    options.set_max_log_file_size(LOG_FILE_BYTES)
    options.set_keep_log_file_num(LOG_FILES)

    options.set_block_based_table_factory(table)
    return options
