"""What release 0.10.0 stored opens whole."""

import re
from pathlib import Path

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
IN_MIRROR_3 = {
    "mirror/1": "mirror/3",
    r"(?<='following' )'([\d-]+)T([\d:]+)\.000\+00:00'": r"'\1 \2'",
    "stays until all rows are copied again": "memo of ada",
    "amount text": "amount real, amount_exact text",
    r"'(\d+\.5)0'": r"\1 '\g<1>0'",
    "placed text": "placed text, placed_exact text",
    r"'([\d-]+)T12:00:00\+02:00'": r"'\1 10:00:00' \g<0>",
    r'value integer(",\s*"\'total 2\' -1)(",\s*"\'total 4\' -1)': (
        r"value integer, value_exact text\1 null\2 null"
    ),
    r"'b'(\d{20,})''": r"\1 '\1'",
}
"""What changes when a mirror in SQLite copies all rows again, in the present format."""


def unpack_case(case):
    unpack(ARCHIVE, case)
    if case.startswith("mirror") and "postgres" not in case:
        expected = Path("expected.json").read_text()
        for pattern, replacement in IN_MIRROR_3.items():
            expected = re.sub(pattern, replacement, expected)
        Path("expected.json").write_text(expected)


@pytest.fixture(scope="module")
def reader():
    with Reader("d7f0e3a") as reader:
        yield reader


@pytest.fixture(autouse=True)
def _in_a_new_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("case", usually(CASES + VARIANTS, *CASES))
def test_data_of_d7f0e3a_opens_whole(reader, case):
    unpack_case(case)

    reader.assert_whole(case)


@pytest.mark.parametrize("case", usually(SHARED, "mirror-postgres"))
def test_a_log_of_d7f0e3a_opens_whole(reader, case):
    if (log := case.split("-")[-1]) == "postgres":
        skip_without_postgres()
    unpack_case(case)

    with url_of(log) as url:
        reader.assert_whole(case, url)
