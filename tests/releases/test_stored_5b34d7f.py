"""What release 0.7.0 stored opens whole. The etcd plugin tests its shared log."""

from pathlib import Path

import pytest
from releases.data.read_1602308 import unpack
from releases.programs.urls import url_of
from releases.readers import Reader, archive_of
from support.postgres import skip_without_postgres
from support.variants import usually

pytestmark = pytest.mark.slow

ARCHIVE = archive_of("5b34d7f")
CASES = ["plain-earlier-stopped", "strict-killed", "strict-upgrading-killed"]
VARIANTS = [
    "strict-archive",
    "plain-stopped",
    "strict-stopped",
    "plain-backup",
    "strict-earlier-backup",
]
"""Other cases have the same formats."""
SHARED = ["plain-nats", "strict-postgres", "strict-earlier-postgres"]


@pytest.fixture(scope="module")
def reader():
    with Reader("5b34d7f") as reader:
        yield reader


@pytest.fixture(autouse=True)
def _in_a_new_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("case", usually(CASES + VARIANTS, *CASES))
def test_data_of_5b34d7f_opens_whole(reader, case):
    unpack(ARCHIVE, case)

    reader.assert_whole(case)


@pytest.mark.parametrize("by", usually(["restore", "auto_restore"], "restore"))
def test_a_backup_opens_whole_without_the_snapshot_that_it_announces(reader, by):
    unpack(ARCHIVE, "plain-killed-backup")
    assert any(Path("backup/closed").glob("*/*-saving"))

    reader.assert_whole("plain-killed-backup", goes_on=by == "auto_restore")


@pytest.mark.parametrize("case", usually(SHARED))
def test_a_log_of_5b34d7f_opens_whole(reader, case):
    if (log := case.split("-")[-1]) == "postgres":
        skip_without_postgres()
    unpack(ARCHIVE, case)

    with url_of(log) as url:
        reader.assert_whole(case, url)
