"""The fixed sizes that both bindings give to RocksDB."""

ROW_CACHE_BYTES = 64 << 20
LOG_FILE_BYTES = 1 << 20
"""At this size, RocksDB begins a new file LOG, as it does at each start."""
LOG_FILES = 4
"""How many of these files RocksDB keeps."""

FIRST_LEVEL_BYTES = 64 << 20
"""The size of level 1. Each compaction of level 0 rewrites all of it, beside its old files."""
TABLE_FILE_BYTES = 16 << 20
"""The size of a table file in level 1. A compaction of small files needs little room."""
TABLE_FILE_GROWTH = 2
"""The files of each further level are so many times as large, since each file stays open."""
