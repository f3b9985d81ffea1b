"""`[state_machine.options]` of the backend `rocksdb`."""

from __future__ import annotations

from enum import Enum

import attrs
from attrs.validators import ge

from dengine_sm.kv import KeyValueOptions
from dengine_sm.plugin_support import Retired, retired


class Compression(Enum):
    """How the blocks of table files are compressed."""

    NONE = "none"
    SNAPPY = "snappy"
    LZ4 = "lz4"
    ZSTD = "zstd"


@retired(
    durability=Retired("on_flush", "the commit log makes every write durable"),
    binding=Retired("rocksdict", "the Python version decides which binding is used"),
    statistics=Retired(False, "RocksDB writes its basic statistics to its LOG file"),
)
@attrs.frozen(kw_only=True)
class RocksDBOptions(KeyValueOptions):
    """The options of the backend `rocksdb`. They may differ between starts and between nodes."""

    block_cache_bytes: int = attrs.field(default=64 << 20, validator=ge(0))
    """The size of the cache for the blocks of table files."""
    write_buffer_bytes: int = attrs.field(default=16 << 20, validator=ge(64 << 10))
    """How many bytes of new rows RocksDB collects in memory before it writes a table file."""
    compression: Compression = Compression.SNAPPY
    """The compression of new table files.

    Before Python 3.13, `zstd` falls back to `lz4` with a warning.
    """
    bloom_bits_per_key: int = attrs.field(default=10, validator=ge(0))
    """The size of the Bloom filters; 0 turns them off."""
