"""The header of a backup file."""

import io
import math
import tarfile

import pytest

from dengine_sm._base.option_names import NotedOptions
from dengine_sm.config import HistorySection
from dengine_sm.errors import SnapshotError
from dengine_sm.snapshots import _header
from dengine_sm.snapshots._header import BackupHeader, pack_header, split_header

FILE = tarfile.TarInfo("state").tobuf()
MONTH = HistorySection(max_age_s="30d", max_bytes="1GB")


@pytest.mark.parametrize("retention", [MONTH, HistorySection(max_age_s=math.inf)])
def test_a_header_of_any_size_is_read_back_and_is_no_member(retention):
    for length in (*range(1, 40), *range(465, 485)):  # a record's size gets another digit
        options = NotedOptions("points", frozenset(["x" * length]))
        header = BackupHeader(options=options, elapsed_ms=1 << 40, retention=retention)
        content = pack_header(header) + FILE

        assert split_header(io.BytesIO(content)) == (header, FILE)
        with tarfile.open(fileobj=io.BytesIO(content)) as archive:
            assert archive.getnames() == ["state"]


def test_a_header_of_0_15_has_only_options():
    comment = "dengine-sm options 830166706f696e74738164726174655769485f"
    content = tarfile.TarInfo.create_pax_global_header({"comment": comment}) + FILE

    header, _ = split_header(io.BytesIO(content))

    assert header == BackupHeader(options=NotedOptions("points", frozenset(["rate"])))


def test_no_flipped_bit_in_the_comments_changes_what_is_read():
    header = BackupHeader(elapsed_ms=1000, retention=MONTH)
    content = pack_header(header) + FILE
    refused = 0

    for offset in range(tarfile.BLOCKSIZE, content.index(b"\0", tarfile.BLOCKSIZE)):
        damaged = bytearray(content)
        damaged[offset] ^= 1
        try:
            assert split_header(io.BytesIO(damaged)) == (header, FILE)
        except SnapshotError:
            refused += 1

    assert refused > 100


def test_a_header_of_a_later_version_is_refused(monkeypatch):
    with monkeypatch.context() as later_release:
        later_release.setattr(_header, "_VERSION", 2)
        content = pack_header(BackupHeader(elapsed_ms=1000)) + FILE

    with pytest.raises(SnapshotError, match=r"expected version 1 .* use the release that wrote it"):
        split_header(io.BytesIO(content))
