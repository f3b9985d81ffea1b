"""RocksDB in a process that runs out of file descriptors."""

import errno
import os
from contextlib import closing

import pytest
from dengine_sm_rocksdb import RocksDBEngine
from support.descriptors import free_descriptors


def test_rocksdb_opens_again_after_a_shortage(tmp_path):
    (engine := RocksDBEngine(tmp_path)).open()
    engine.write({b"a": b"1"})
    engine.flush()
    engine.close()
    for count in range(4):
        with free_descriptors(count), pytest.raises(OSError, match=os.strerror(errno.EMFILE)):
            engine.open()

    engine.open()
    with closing(engine):
        assert engine.get(b"a") == b"1"
