"""RocksDB gives back the disk space of rows that were overwritten or deleted."""

from __future__ import annotations

import random
from contextlib import closing
from itertools import islice

import dengine_sm_rocksdb
import pytest
from dengine_sm_rocksdb import RocksDBEngine
from support.polling import until

KEYS = [b"%03d" % number for number in range(100)]
FILES_PER_COMPACTION = 4


@pytest.fixture
def engine(tmp_path, binding_module):
    if not hasattr(binding_module, "rocksdb"):
        pytest.skip("rocksdict can neither renew an iterator nor choose the files to compact")

    engine = RocksDBEngine(tmp_path)
    engine.open()
    with closing(engine):
        yield engine


def overwrite(engine, seed):
    rng = random.Random(seed)
    rows = {key: rng.randbytes(1000) for key in KEYS}
    engine.write(rows)
    engine.flush()
    return rows


@pytest.mark.parametrize("stop", [None, b"1"])
def test_a_long_scan_lets_go_of_compacted_files(engine, tmp_path, monkeypatch, stop):
    monkeypatch.setattr(dengine_sm_rocksdb, "_BYTES_PER_ITERATOR", 5000)
    pinned = overwrite(engine, seed=0)
    [first_file] = tmp_path.glob("*.sst")

    with closing(engine.view()) as view:
        scan = view.scan(b"", stop)
        observed = [*islice(scan, 15)]
        for seed in range(1, FILES_PER_COMPACTION):
            overwrite(engine, seed)
        until(
            lambda: engine._database._database.get_property(b"rocksdb.num-files-at-level0") == b"0"
        )

        observed += islice(scan, 15)
        until(lambda: not first_file.exists())
        observed += scan

    assert observed == [*pinned.items()]


def test_the_first_level_is_small_and_delete_markers_are_compacted_first(engine, tmp_path):
    options = max(tmp_path.glob("OPTIONS-*")).read_text()

    assert "compaction_pri=kByCompensatedSize" in options
    assert f"max_bytes_for_level_base={64 << 20}\n" in options
    assert f"target_file_size_base={16 << 20}\n" in options
