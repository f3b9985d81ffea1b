"""What release 0.10.0 stored opens whole."""

import pytest
from releases.data.read_1602308 import unpack
from releases.programs.urls import url_of
from releases.readers import Reader, archive_of
from support.postgres import skip_without_postgres
from support.variants import usually

pytestmark = pytest.mark.slow

ARCHIVE = archive_of("d7f0e3a")
CASES = ["migrated-killed", "awaiting-stopped", "readded-stopped", "mirror-sqlite"]
VARIANTS = [
    "migrated-stopped",
    "migrated-backup",
    "awaiting-killed",
    "awaiting-backup",
    "mirror-purged",
]
"""Other cases have the same formats."""
SHARED = [
    "migrated-nats",
    "migrated-postgres",
    "awaiting-postgres",
    "mirror-nats",
    "mirror-postgres",
]


@pytest.fixture(scope="module")
def reader():
    with Reader("d7f0e3a") as reader:
        yield reader


@pytest.fixture(autouse=True)
def _in_a_new_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("case", usually(CASES + VARIANTS, *CASES))
def test_data_of_d7f0e3a_opens_whole(reader, case):
    unpack(ARCHIVE, case)

    reader.assert_whole(case)


@pytest.mark.parametrize("case", usually(SHARED, "mirror-postgres"))
def test_a_log_of_d7f0e3a_opens_whole(reader, case):
    if (log := case.split("-")[-1]) == "postgres":
        skip_without_postgres()
    unpack(ARCHIVE, case)

    with url_of(log) as url:
        reader.assert_whole(case, url)
