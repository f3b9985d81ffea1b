"""`[state_machine.options]` of the backend `rocksdb`."""

from __future__ import annotations

from enum import Enum

import attrs
from attrs.validators import ge

from dengine_sm.kv import KeyValueOptions
from dengine_sm.plugin_support import Retired, retired


class Compression(Enum):
    """How blocks of table files are compressed."""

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
    """Options of the backend `rocksdb`; they may differ between starts and between nodes."""

    block_cache_bytes: int = attrs.field(default=64 << 20, validator=ge(0))
    """Cache for blocks of table files."""
    write_buffer_bytes: int = attrs.field(default=16 << 20, validator=ge(64 << 10))
    """New rows that are collected in memory before they become a table file."""
    compression: Compression = Compression.SNAPPY
    """For new table files. Before Python 3.13, `zstd` falls back to `lz4` with a warning."""
    bloom_bits_per_key: int = attrs.field(default=10, validator=ge(0))
    """Size of the Bloom filters; 0 turns them off."""
