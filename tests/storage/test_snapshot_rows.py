"""The file `rows.cbor`: which blocks it may have, and the order in which they are installed."""

import pytest
from log.embedded_logs import open_files_in

from dengine_sm import LogId
from dengine_sm._base.codec import encode
from dengine_sm.application._format1 import snapshot as machine_snapshot
from dengine_sm.errors import SnapshotCorruptionError, SnapshotError
from dengine_sm.storage import _rows
from dengine_sm.storage._rows import STATE
from dengine_sm.storage._snapshot_file import (
    SNAPSHOT_FILE,
    install_rows,
    read_rows,
    write_rows,
    write_snapshot,
)

ROWS = [(STATE, b"7"), (b"a", b"1"), (b"b", b"2")]


def applied_in(row):
    return LogId(1, int(row or b"no row"))


def test_the_log_id_is_installed_last(tmp_path, monkeypatch):
    monkeypatch.setattr(_rows, "_BLOCK_ROWS", 2)
    write_rows(tmp_path, ROWS)
    writes = []

    install_rows(tmp_path, writes.append, applied_in, LogId(1, 7))

    assert writes == [{b"a": b"1"}, {b"b": b"2"}, {STATE: b"7"}]


@pytest.mark.parametrize(("rows", "text"), [(ROWS, "holds the state at"), (ROWS[1:], "no row")])
def test_a_wrong_or_missing_log_id_is_never_installed(tmp_path, rows, text):
    write_rows(tmp_path, rows)
    installed = {}

    with pytest.raises(SnapshotCorruptionError, match=text):
        install_rows(tmp_path, installed.update, applied_in, LogId(1, 8))

    assert STATE not in installed


@pytest.mark.parametrize(
    "block",
    [[[b"a", b"b"], [b"1"]], [["a"], [b"1"]], [[b"a"], [None]], [[], []], [[b"a"]], b"a"],
    ids=["lengths", "key", "value", "empty", "no values", "no array"],
)
async def test_a_block_of_anything_but_pairs_of_bytes_is_refused(tmp_path, block):
    await write_snapshot(tmp_path, [encode(block)])

    with pytest.raises(SnapshotCorruptionError, match="not a block of rows") as raised:
        [*read_rows(tmp_path)]

    assert raised.value.path == tmp_path / SNAPSHOT_FILE


def test_a_failed_write_closes_the_snapshot_although_its_error_is_kept(tmp_path):
    def write(rows):
        raise OSError("the disk is full")

    write_rows(tmp_path, ROWS)

    with pytest.raises(OSError) as kept:
        install_rows(tmp_path, write, applied_in, LogId(1, 7))

    assert open_files_in(tmp_path) == []
    assert kept.match("the disk is full")


def test_a_damaged_block_closes_the_snapshot_although_its_error_is_kept(tmp_path):
    (tmp_path / SNAPSHOT_FILE).write_bytes(b"\0\0\0\1" + encode(7))

    with pytest.raises(SnapshotCorruptionError) as kept:
        next(read_rows(tmp_path))

    assert open_files_in(tmp_path) == []
    assert kept.match("not a block of rows")


def test_a_damaged_snapshot_of_the_first_format_is_closed_although_its_error_is_kept(tmp_path):
    (tmp_path / "machine.cbor").write_bytes(b"\0\0\0\1" + encode(7))

    with pytest.raises(SnapshotError) as kept:
        machine_snapshot.install(None, tmp_path)

    assert open_files_in(tmp_path) == []
    assert kept.match("not a machine's snapshot")
