"""What release 0.6.0 stored opens whole. The etcd plugin tests its shared log."""

import pytest
from releases.data.read_1602308 import unpack
from releases.programs.urls import url_of
from releases.readers import Reader, archive_of
from support.postgres import skip_without_postgres
from support.variants import usually

pytestmark = pytest.mark.slow

ARCHIVE = archive_of("637d940")
CASES = ["kv-backup", "kv-earlier-stopped", "billing-file-killed"]
VARIANTS = [
    "machine-stopped",
    "kv-killed",
    "kv-stopped",
    "kv-archive",
    "kv-earlier-backup",
    "plain-interim-killed",
    "billing-sqlite-stopped",
    "billing-file-backup",
]
"""Other cases have the same formats."""
SHARED = ["machine-nats", "kv-postgres", "kv-earlier-postgres", "plain-killed-postgres"]


@pytest.fixture(scope="module")
def reader():
    with Reader("637d940") as reader:
        yield reader


@pytest.fixture(autouse=True)
def _in_a_new_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("case", usually(CASES + VARIANTS, *CASES))
def test_data_of_637d940_opens_whole(reader, case):
    unpack(ARCHIVE, case)

    reader.assert_whole(case)


@pytest.mark.parametrize("case", usually(SHARED))
def test_a_log_of_637d940_opens_whole(reader, case):
    if (log := case.split("-")[-1]) == "postgres":
        skip_without_postgres()
    unpack(ARCHIVE, case)

    with url_of(log) as url:
        reader.assert_whole(case, url)
