"""What release 1602308 stored opens whole. The plugins test its shared logs."""

import shutil
import tarfile
from pathlib import Path

import pytest
from releases.data.ranks import BOOKING, Ranks, Row
from releases.data.read_1602308 import CASES, SMALL_SEGMENTS, assert_whole
from support.cli import cli
from support.variants import with_repeats

from dengine_sm import ManualClock, UniqueViolation, connect

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

GO_ON = {"kv-file-killed", "kv-lmdb-stopped", "machine-file-killed", "machine-sqlite-stopped"}
GO_ON |= {"machine-connect-killed"}
VARIANTS = {case for case in CASES if case.endswith(("lmdb-killed", "rocksdb-killed"))}
"""Other cases have the same formats."""


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory):
    root = tmp_path_factory.mktemp("1602308")
    with tarfile.open(Path(__file__).with_name("data") / "1602308.tar.xz") as tar:
        tar.extractall(root, filter="data")
    yield root
    shutil.rmtree(root)


@pytest.fixture(params=with_repeats(CASES, VARIANTS))
def case(request, unpacked, tmp_path, monkeypatch):
    """Lay out a verified data directory in the working directory."""
    shutil.copytree(unpacked / request.param, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    if "backup" not in request.param:
        cli("verify", "--target", "data")
        return request.param

    pytest.importorskip("dengine_sm_lmdb")
    cli("verify", "--target", "backup.tar")
    cli("restore", "backup.tar", "--target", "data", "--bump-revision", "0")
    return request.param.replace("sqlite", "lmdb")  # a backup fits every backend


@pytest.mark.slow
async def test_data_of_1602308_opens_whole(case):
    clock = None if "connect" in case else ManualClock(1_900_000_000_000)

    await assert_whole(case, SMALL_SEGMENTS, clock, goes_on=case in GO_ON)


def test_tables_that_sorted_enums_by_name_are_sorted_by_value_and_lose_no_row(tmp_path):
    with tarfile.open(Path(__file__).with_name("data") / "1602308-ranks.tar.xz") as tar:
        tar.extractall(tmp_path, filter="data")
    names = ["one", "low", "two", "high"]

    with connect(Ranks, tmp_path / "data", readonly=True) as report:
        assert report.query(Ranks.all) == ([1, 0, 2], [0], ["one", "two", "high", "low"])
    with connect(Ranks, tmp_path / "data") as ranks, ranks.serve():
        ranks.execute(Ranks.put, 2, Row(1))
        assert ranks.query(Ranks.all) == ([2, 1, 0], [0, 1], names)
        with pytest.raises(UniqueViolation):
            ranks.execute(Ranks.put, 3, Row(0, "a"))
        ranks.execute(Ranks.put, 0, Row(0, "a"))
    with connect(Ranks, tmp_path / "data") as ranks, ranks.serve():
        assert ranks.query(Ranks.all) == ([0, 2, 1], [0, 1], names)
        ranks.execute(Ranks.put, 1, None)
        assert ranks.query(Ranks.all) == ([0, 2], [0], names)
        assert ranks.execute(Ranks.forget) == 0
        assert ranks.once("key").execute(Ranks.book, BOOKING) == 0
