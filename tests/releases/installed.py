"""Which recorded lines can be checked with the plugins that are installed."""

from importlib.util import find_spec


def checkable(lines):
    """Leave out RocksDB, or the module for its second binding, where that does not install."""
    needed = {"rocksdb": "dengine_sm_rocksdb", "on_python_rocksdb": "rocksdb"}
    missing = [word for word, module in needed.items() if not find_spec(module)]
    return [line for line in lines if not any(word in line for word in missing)]
