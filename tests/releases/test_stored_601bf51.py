"""What release 0.3.0 stored opens whole. The etcd plugin tests its shared log."""

import pytest
from releases.data.read_1602308 import unpack
from releases.readers import Reader, archive_of
from support.variants import with_repeats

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
VARIANTS = {
    "machine-connect-stopped",
    "machine-file-purged-killed",
    "machine-sqlite-stopped",
    "machine-sqlite-killed",
    "kv-lmdb-stopped",
    *(case for case in OTHERS if case.startswith(("machine-lmdb", "machine-rocksdb"))),
}
"""Other cases have the same formats."""


@pytest.fixture(scope="module")
def reader():
    with Reader("601bf51") as reader:
        yield reader


@pytest.mark.slow
@pytest.mark.parametrize("case", with_repeats(GO_ON + OTHERS, VARIANTS))
def test_data_of_601bf51_opens_whole(reader, case, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    unpack(archive_of("601bf51"), case)

    reader.assert_whole(case, goes_on=case in GO_ON)
