"""What release 0.3.0 stored opens whole. The etcd plugin tests its shared log."""

from pathlib import Path

import pytest
from releases.data.read_1602308 import unpack
from releases.stored_601bf51 import assert_whole

ARCHIVE = Path(__file__).with_name("data") / "601bf51.tar.xz"
GO_ON = [
    "kv-sqlite-stopped",
    "kv-lmdb-purged-stopped",
    "machine-file-killed",
    "machine-sqlite-purged-stopped",
    "machine-sqlite-backup",
    "machine-sqlite-rewound",
    "machine-connect-killed",
]
OTHERS = [
    "kv-lmdb-stopped",
    "machine-connect-stopped",
    "machine-file-stopped",
    "machine-file-purged-killed",
    "machine-sqlite-stopped",
    "machine-sqlite-killed",
    "machine-lmdb-stopped",
    "machine-lmdb-killed",
    "machine-lmdb-purged-killed",
    "machine-rocksdb-stopped",
    "machine-rocksdb-killed",
    "machine-rocksdb-purged-stopped",
]
FAST = ["kv-sqlite-stopped", "machine-connect-killed"]
SLOW = [pytest.param(case, marks=pytest.mark.slow) for case in GO_ON + OTHERS if case not in FAST]


@pytest.mark.slow
@pytest.mark.parametrize("case", FAST + SLOW)
def test_data_of_601bf51_opens_whole(case, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    unpack(ARCHIVE, case)

    assert_whole(case, goes_on=case in GO_ON)
