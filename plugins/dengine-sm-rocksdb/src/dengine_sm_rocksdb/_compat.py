"""Deprecated names of d706cf8."""

from enum import Enum
from functools import partial

from dengine_sm._compat.factories import create_on
from dengine_sm_rocksdb import RocksDBEngine

create_rocksdb = partial(create_on, RocksDBEngine)


class Binding(Enum):
    """Values of the retired option `binding`."""

    ROCKSDICT = "rocksdict"
    PYTHON_ROCKSDB = "python-rocksdb"
