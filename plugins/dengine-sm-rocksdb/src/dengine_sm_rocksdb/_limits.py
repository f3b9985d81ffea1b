"""The fixed sizes that both bindings give to RocksDB, and what python-rocksdb cannot read."""

import logging
import sys

from dengine_sm_rocksdb.options import Compression

HAS_TWO_BINDINGS = sys.version_info < (3, 13)
"""Whether this Python has both bindings, so that python-rocksdb may open what rocksdict wrote."""

ROW_CACHE_BYTES = 64 << 20
LOG_FILE_BYTES = 1 << 20
"""At this size, RocksDB begins a new file for its diagnostic messages, LOG, as at each start."""
LOG_FILES = 4
"""How many LOG files RocksDB keeps."""


def common_compression(compression: Compression) -> Compression:
    """Return a compression that both bindings can read: `zstd` becomes `lz4`, with a warning."""
    if compression is not Compression.ZSTD:
        return compression

    logging.getLogger("dengine_sm.rocksdb").warning(
        "compression 'zstd' needs Python 3.13 or newer, since python-rocksdb cannot read it; "
        "using 'lz4'"
    )
    return Compression.LZ4
