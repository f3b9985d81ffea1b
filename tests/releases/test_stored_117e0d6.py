"""What release 0.4.0 stored opens whole. The etcd plugin tests its shared log."""

import pytest
from releases.data.read_1602308 import unpack
from releases.programs.urls import url_of
from releases.readers import Reader, archive_of
from support.postgres import skip_without_postgres
from support.variants import with_repeats

pytestmark = pytest.mark.slow

GO_ON = [
    "sessions-memory-stopped",
    "sessions-memory-killed",
    "sessions-memory-archive",
    "sessions-memory-backup",
    "sessions-disk-stopped",
    "sessions-disk-killed",
    "sessions-disk-purged-stopped",
    "machine-file-backup",
    "machine-sqlite-stopped",
]
OTHERS = [
    "machine-file-stopped",
    "machine-file-killed",
    "machine-file-backup-takeover",
    "machine-file-backup-killed",
    "machine-sqlite-killed",
    "machine-lmdb-stopped",
    "machine-rocksdb-stopped",
]
SHARED = [
    "sessions-memory-nats",
    "sessions-memory-postgres",
    "machine-connect-postgres",
    "machine-connect-postgres-movedin",
    "machine-connect-postgres-movedout",
]
VARIANTS = {
    "sessions-memory-killed",
    "sessions-disk-stopped",
    "sessions-memory-postgres",
    "machine-file-stopped",
    "machine-file-killed",
    "machine-file-backup-killed",
    "machine-sqlite-killed",
    "machine-lmdb-stopped",
    "machine-rocksdb-stopped",
    "machine-connect-postgres",
}
"""Other cases have the same formats."""


@pytest.fixture(scope="module")
def reader():
    with Reader("117e0d6") as reader:
        yield reader


@pytest.fixture(autouse=True)
def _unpacked(case, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    unpack(archive_of("117e0d6"), case)


@pytest.mark.parametrize("case", with_repeats(GO_ON + OTHERS, VARIANTS))
def test_data_of_117e0d6_opens_whole(reader, case):
    reader.assert_whole(case, goes_on=case in GO_ON)


@pytest.mark.parametrize("case", with_repeats(SHARED, VARIANTS))
def test_a_log_of_117e0d6_opens_whole(reader, case):
    if (log := case.split("-")[2]) == "postgres":
        skip_without_postgres()

    with url_of(log) as url:
        reader.assert_whole(case, url, goes_on="moved" not in case)
