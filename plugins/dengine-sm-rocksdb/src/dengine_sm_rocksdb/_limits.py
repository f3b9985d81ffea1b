"""The fixed sizes that both bindings give to RocksDB."""

ROW_CACHE_BYTES = 64 << 20
LOG_FILE_BYTES = 1 << 20
"""At this size, RocksDB begins a new file LOG, as it does at each start."""
LOG_FILES = 4
"""How many of these files RocksDB keeps."""
