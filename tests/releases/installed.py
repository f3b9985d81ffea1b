"""Which recorded lines can be checked with the plugins that are installed."""

import sys
from importlib.util import find_spec


def checkable(lines):
    """Leave out RocksDB, or the module for its second binding, where that does not install.

    Free-threaded Python also lacks LMDB, which needs the GIL. Any other Python has to have it.
    """
    needed = {"rocksdb": "dengine_sm_rocksdb", "on_python_rocksdb": "rocksdb"}
    if "t" in sys.abiflags:
        needed["lmdb"] = "dengine_sm_lmdb"

    missing = [word for word, module in needed.items() if not find_spec(module)]
    return [line for line in lines if not any(word in line for word in missing)]
