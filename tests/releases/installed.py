"""Which recorded lines can be checked with the plugins that are installed."""

from importlib.util import find_spec


def checkable(lines):
    """Leave out RocksDB where its binding does not install."""
    return [line for line in lines if "rocksdb" not in line or find_spec("dengine_sm_rocksdb")]
