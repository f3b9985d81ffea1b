"""What release 0.5.0 stored opens whole. The etcd plugin tests its shared log."""

import hashlib
import json
import re
from pathlib import Path

import pytest
from releases.data.read_1602308 import unpack
from releases.programs.urls import url_of
from releases.readers import Reader, archive_of
from support.cli import cli
from support.postgres import skip_without_postgres
from support.variants import with_repeats

pytestmark = pytest.mark.slow

ARCHIVE = archive_of("f783c63")
GO_ON = [
    "simple-stopped",
    "simple-killed",
    "simple-archive",
    "simple-backup",
    "disk-stopped",
    "strict-file-stopped",
    "strict-file-backup",
]
OTHERS = [
    "strict-sqlite-declared-stopped",
    "strict-sqlite-killed",
    "strict-lmdb-stopped",
    "strict-rocksdb-stopped",
]
SHARED = ["simple-nats", "simple-postgres", "strict-file-postgres"]
VARIANTS = {
    "simple-stopped",
    "simple-killed",
    "simple-archive",
    "simple-nats",
    "simple-postgres",
    "disk-stopped",
    "strict-file-backup",
    "strict-sqlite-killed",
    "strict-file-postgres",
}
"""Other cases have the same formats."""


@pytest.fixture(scope="module")
def reader():
    with Reader("f783c63") as reader:
        yield reader


@pytest.fixture(autouse=True)
def _in_a_new_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("case", with_repeats(GO_ON + OTHERS, VARIANTS))
def test_data_of_f783c63_opens_whole(reader, case):
    unpack(ARCHIVE, case)

    reader.assert_whole(case, goes_on=case in GO_ON)


@pytest.mark.parametrize("case", ["simple-unupgraded-killed", "disk-upgrading"])
def test_an_upgrade_of_data_of_f783c63_closes_its_sessions(reader, case):
    """Release 0.5.0 kept the sessions open, so a caller of version 1 could reach version 2."""
    unpack(ARCHIVE, case)
    sessions = json.loads(Path("notes.json").read_text())["sessions"]
    counts = json.loads(Path("expected.json").read_text())["counts"]

    refusals = [f"{name}, refused: session unknown" for name in sessions]
    changed = dict.fromkeys(["retries", "next commands", "late retries"], refusals)
    tea = counts["tea"] + 10  # only the command of the new session has run
    changed |= {"new session": [str(tea), True], "later counts": counts | {"tea": tea}}

    reader.assert_whole(case, changed=changed)


@pytest.mark.parametrize("case", with_repeats(SHARED, VARIANTS))
def test_a_log_of_f783c63_opens_whole(reader, case):
    if (log := case.split("-")[-1]) == "postgres":
        skip_without_postgres()
    unpack(ARCHIVE, case)

    with url_of(log) as url:
        reader.assert_whole(case, url, goes_on="simple" in case)


def contents_of(directory):
    return b"".join(one.read_bytes() for one in Path(directory).rglob("*") if one.is_file())


def recorded_excerpts(data):
    """Return each key entry, and the beginning of the excerpt that names it by its digest."""
    found = []
    for key_entry in re.findall(rb"\xffK1.{32}", data, re.DOTALL):
        if (head := b"\xffX1" + hashlib.sha256(key_entry).digest()[:8]) in data:
            found += [key_entry, head]
    return found


def test_a_purge_erases_the_excerpts_that_f783c63_recorded_in_the_log(reader):
    unpack(ARCHIVE, case := "strict-sqlite-killed")
    entries = recorded_excerpts(contents_of("data/log"))
    assert entries

    cli("purge", "--target", "./data", "--yes")

    left = contents_of("data")
    assert [entry for entry in entries if entry in left] == []
    reader.assert_whole(case, goes_on=False)
