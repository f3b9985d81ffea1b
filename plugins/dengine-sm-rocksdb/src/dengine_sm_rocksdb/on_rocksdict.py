"""RocksDB through `rocksdict`, for Pythons that have no wheels of python-rocksdb's fork."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from rocksdict import (
    BlockBasedOptions,
    Cache,
    DBCompressionType,
    Options,
    Rdict,
    WriteBatch,
    WriteOptions,
)

from dengine_sm_rocksdb.options import RocksDBOptions


class Cursor:
    """Reads the state of the moment in which it was made."""

    def __init__(self, database: Rdict) -> None:
        # Not of a `snapshot()`: an iterator of that shows later writes too.
        self._rows = database.iter()

    def rows(self, start: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows from a key on."""
        self._rows.seek(start)
        while self._rows.valid():
            yield self._rows.key(), self._rows.value()
            self._rows.next()
        self._rows.status()  # raises if it ended at a damaged block

    def close(self) -> None:
        """Free it."""
        del self._rows


class Database:
    """An open database."""

    def __init__(self, directory: Path, tuning: RocksDBOptions | None = None) -> None:
        tuning = tuning or RocksDBOptions()
        table = BlockBasedOptions()
        if tuning.bloom_bits_per_key:
            table.set_bloom_filter(tuning.bloom_bits_per_key, block_based=False)
        table.set_block_cache(Cache(tuning.block_cache_bytes))
        options = Options(raw_mode=True)
        options.create_if_missing(True)
        options.set_write_buffer_size(tuning.write_buffer_bytes)
        options.set_compression_type(getattr(DBCompressionType, tuning.compression.value)())
        options.set_arena_block_size(64 << 10)
        options.set_manifest_preallocation_size(64 << 10)  # 4 MiB took most of the time of a start
        options.set_row_cache(Cache(64 << 20))  # halves the time of a read that finds its row
        options.set_block_based_table_factory(table)
        self._database = Rdict(str(directory), options)
        self._without_log = WriteOptions()
        self._without_log.disable_wal = True  # type: ignore[method-assign, assignment, unused-ignore]  # a property
        self.get = self._database.get

    def cursor(self) -> Cursor:
        """Pin the present state."""
        return Cursor(self._database)

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values of several keys."""
        return list(self._database.get(list(keys)) or ())

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Set and delete rows, all at once."""
        batch = WriteBatch(raw_mode=True)
        for key, value in rows.items():
            if value is None:
                batch.delete(key)
            else:
                batch.put(key, value)
        self._database.write(batch, self._without_log)

    def flush(self) -> None:
        """Write a table file."""
        self._database.flush()

    def close(self) -> None:
        """Write a table file if the disk has room, and close."""
        with suppress(Exception):  # as the other binding does: `flush` tells of a full disk
            self._database.close()
