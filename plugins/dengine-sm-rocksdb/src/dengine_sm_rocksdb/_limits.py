"""The fixed sizes that both bindings give to RocksDB, and the limits of the older one."""

import logging
import sys

from dengine_sm_rocksdb.options import Compression

HAS_TWO_BINDINGS = sys.version_info < (3, 13)
"""Whether python-rocksdb may open a state next, whichever binding has written it."""

ROW_CACHE_BYTES = 64 << 20
LOG_FILE_BYTES = 1 << 20
"""At this size, RocksDB begins a new file LOG, as it does at each start."""
LOG_FILES = 4
"""How many of these files RocksDB keeps."""


def common_compression(compression: Compression) -> Compression:
    """Return a compression if python-rocksdb has it, or else the one that replaces it."""
    if compression is not Compression.ZSTD:
        return compression

    logging.getLogger("dengine_sm.rocksdb").warning(
        "compression 'zstd' needs Python 3.13 or newer, since python-rocksdb cannot read it; "
        "using 'lz4'"
    )
    return Compression.LZ4
