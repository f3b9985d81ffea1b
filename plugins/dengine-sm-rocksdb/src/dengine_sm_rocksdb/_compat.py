"""The deprecated names of the first 0.1 preview."""

from enum import Enum
from functools import partial

from dengine_sm.plugin_support import standalone_machine
from dengine_sm_rocksdb import RocksDBEngine

create_rocksdb = partial(standalone_machine, RocksDBEngine)


class Binding(Enum):
    """The values of the retired option `binding`."""

    ROCKSDICT = "rocksdict"
    PYTHON_ROCKSDB = "python-rocksdb"
