"""What release 0.8.0 stored opens whole. The etcd plugin tests its shared log."""

import pytest
from releases.data.read_1602308 import unpack
from releases.programs.urls import url_of
from releases.readers import Reader, archive_of
from support.postgres import skip_without_postgres
from support.variants import usually

pytestmark = pytest.mark.slow

ARCHIVE = archive_of("ddf9d21")
CASES = ["words-killed", "lookalike-archive"]
VARIANTS = [
    "words-stopped",
    "files-archive",
    "files-stopped",
    "files-backup",
    "parcels-file-stopped",
    "parcels-killed",
    "parcels-backup",
]
"""Other cases have the same formats."""
SHARED = [
    "words-nats",
    "words-purged-nats",
    "limited-nats",
    "parcels-nats",
    "words-postgres",
    "words-differing-killed-postgres",
    "words-raised-postgres",
    "words-earlier-postgres",
    "files-postgres",
]


@pytest.fixture(scope="module")
def reader():
    with Reader("ddf9d21") as reader:
        yield reader


@pytest.fixture(autouse=True)
def _in_a_new_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("case", usually(CASES + VARIANTS, *CASES))
def test_data_of_ddf9d21_opens_whole(reader, case):
    unpack(ARCHIVE, case)

    reader.assert_whole(case)


@pytest.mark.parametrize("case", usually(SHARED, "words-purged-nats"))
def test_a_log_of_ddf9d21_opens_whole(reader, case):
    if (log := case.split("-")[-1]) == "postgres":
        skip_without_postgres()
    unpack(ARCHIVE, case)

    with url_of(log) as url:
        reader.assert_whole(case, url)
