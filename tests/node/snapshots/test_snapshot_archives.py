"""A snapshot as a tar archive: what is sent, and what a receiver accepts."""

import io
import os
import shutil
import tarfile

import pytest

from dengine_sm.contract import LogId, SnapshotMetadata
from dengine_sm.errors import SnapshotCorruptionError, SnapshotError, StorageError
from dengine_sm.snapshots import (
    SnapshotStore,
    checksum_of,
    read_exactly,
    receive_files,
    send_files,
    verify_archive,
)

FILES = {"empty": b"", "one block": b"b" * 512, "rows": b"state" * 200}


@pytest.fixture
def snapshot(tmp_path):
    store = SnapshotStore(tmp_path / "snapshots")
    directory = store.new_directory("taken")
    for name, content in FILES.items():
        (directory / name).write_bytes(content)
    metadata = SnapshotMetadata(LogId(1, 7), checksum_of(directory), "custom/1")
    return store.publish(directory, metadata)


@pytest.fixture
def target(tmp_path):
    directory = tmp_path / "received"
    directory.mkdir()
    return directory


def archive_of(snapshot):
    return b"".join(send_files(snapshot.directory, checksum=snapshot.metadata.checksum))


def empty_files(*names):
    headers = [tarfile.TarInfo(name).tobuf() for name in names]
    return io.BytesIO(b"".join(headers) + bytes(1024))


class Trickle(io.BytesIO):
    def read(self, size):
        return super().read(min(size, 3))


@pytest.mark.parametrize(("size", "rest"), [(0, b"1234567"), (4, b"567"), (7, b""), (9, b"")])
def test_an_exact_read_takes_no_more_than_its_size_from_short_reads(size, rest):
    stream = Trickle(b"1234567")

    assert read_exactly(stream, size) == b"1234567"[:size]

    assert stream.getvalue()[stream.tell() :] == rest


def test_an_exact_read_does_not_ask_for_nothing():
    class Strict(io.BytesIO):
        def read(self, size):
            assert size > 0
            return super().read(size)

    assert read_exactly(Strict(b"1234"), 4) == b"1234"


def test_an_archive_has_the_files_and_the_metadata_of_its_snapshot(snapshot, target):
    archive = archive_of(snapshot)

    receive_files(io.BytesIO(archive), target)

    assert verify_archive(io.BytesIO(archive)) == snapshot.metadata
    assert {name: (target / name).read_bytes() for name in FILES} == FILES
    assert sorted(os.listdir(target)) == ["SNAPSHOT", *FILES]


def test_a_snapshot_that_is_deleted_while_it_is_sent_arrives_whole(snapshot):
    pieces = send_files(snapshot.directory)
    first_piece = next(pieces)

    shutil.rmtree(snapshot.directory)

    assert verify_archive(io.BytesIO(first_piece + b"".join(pieces))) == snapshot.metadata


def test_a_sender_keeps_few_files_open_and_closes_them_if_it_is_abandoned(target, monkeypatch):
    files = []

    def open_and_note(*arguments):
        files.append(open(*arguments))  # noqa: SIM115 - the sender has to close it
        return files[-1]

    for number in range(30):
        (target / f"{number:02}").touch()
    monkeypatch.setattr("dengine_sm.snapshots._archive.open", open_and_note, raising=False)
    monkeypatch.setattr("os.sysconf", lambda _: 40)

    pieces = send_files(target)
    for _ in range(3):
        next(pieces)
        assert sum(not file.closed for file in files) == 20
    pieces.close()

    assert all(file.closed for file in files)


def test_a_damaged_file_is_found_in_an_archive(snapshot):
    archive = archive_of(snapshot).replace(b"state", b"State", 1)

    with pytest.raises(SnapshotCorruptionError, match="does not match its checksum"):
        verify_archive(io.BytesIO(archive))


def test_an_archive_without_metadata_is_no_snapshot():
    with pytest.raises(SnapshotError, match="it has no file SNAPSHOT"):
        verify_archive(empty_files("rows"))


def test_an_archive_that_ends_within_a_file_is_refused(snapshot, target):
    archive = archive_of(snapshot)
    cut = archive[: archive.index(b"state") + 10]

    with pytest.raises(SnapshotError, match="not a whole snapshot"):
        receive_files(io.BytesIO(cut), target)


def test_a_received_file_never_overwrites_another(target):
    with pytest.raises(StorageError, match="File exists"):
        receive_files(empty_files("rows", "rows"), target)


def test_names_that_a_file_system_confuses_are_refused(target, monkeypatch):
    def exists_in_any_case(path):
        return path.name.lower() in os.listdir(path.parent)

    with monkeypatch.context() as patch:
        patch.setattr("os.path.lexists", exists_in_any_case)
        with pytest.raises(SnapshotError, match="distinguishes letter case"):
            receive_files(empty_files("rows", "Rows"), target)
