"""How a node's store publishes, verifies, keeps and deletes the directories of snapshots."""

import errno
import shutil

import pytest
from support.disk import Disk, lay_out, newest, oldest

from dengine_sm.contract import LogId, SnapshotMetadata
from dengine_sm.errors import SnapshotCorruptionError, SnapshotError, StorageError
from dengine_sm.snapshots import SnapshotStore, checksum_of, describe, sessions_in
from dengine_sm.snapshots._store import Skip


@pytest.fixture
def store(tmp_path):
    store = SnapshotStore(tmp_path / "snapshots")
    store.open()
    return store


def write(store, index, content=b"state"):
    """Write a snapshot as a machine does, and return its directory and its metadata."""
    directory = store.new_directory("taken")
    (directory / "rows").write_bytes(content)
    return directory, SnapshotMetadata(LogId(1, index), checksum_of(directory), "custom/1")


def publish(store, index, content=b"state"):
    return store.publish(*write(store, index, content))


def damage(snapshot):
    (snapshot.directory / "rows").write_bytes(b"STATE")


def indexes_in(store):
    return [snapshot.metadata.last_included.index for snapshot in store.list()]


def names_in(directory):
    return sorted(path.name for path in directory.iterdir())


# Publishing


def test_a_published_snapshot_outlasts_a_power_failure(tmp_path):
    store = SnapshotStore(tmp_path / "snapshots")
    with Disk(tmp_path) as disk:
        store.open()
        published = publish(store, 7)

    lay_out(disk.steps[-1], tmp_path, oldest)

    assert store.list() == [published]
    published.verify()


def test_a_snapshot_that_does_not_match_its_checksum_is_not_published(store):
    directory, metadata = write(store, 7)
    (directory / "added").write_bytes(b"not in the checksum")

    with pytest.raises(SnapshotCorruptionError):
        store.publish(directory, metadata)

    assert store.paths() == []


def test_a_snapshot_replaces_one_at_the_same_index(store):
    publish(store, 7, b"first")

    second = publish(store, 7, b"second")

    assert store.list() == [second]
    assert (second.directory / "rows").read_bytes() == b"second"
    assert names_in(store.directory) == [second.directory.name]


def test_a_link_in_the_place_of_a_snapshot_is_moved_aside(tmp_path, store):
    place = publish(store, 7, b"first").directory
    place.symlink_to(place.rename(tmp_path / "elsewhere"))

    publish(store, 7, b"second")

    [kept] = store.directory.glob("kept-from-*")
    assert (kept / "rows").read_bytes() == b"first"
    assert (place / "rows").read_bytes() == b"second"


@pytest.mark.parametrize(("given", "stored"), [(b"", b"received"), (b"new", b"new")])
def test_a_copied_snapshot_keeps_its_sessions_unless_it_gets_new_ones(store, given, stored):
    original = store.publish(*write(store, 7), sessions=b"received")
    copy = store.new_directory("fetched")
    original.copy_to(copy)

    published = store.publish(copy, original.metadata, sessions=given)

    assert sessions_in(published.directory) == stored


@pytest.mark.parametrize("name", ["SNAPSHOT", "SNAPSHOT.tmp"])
@pytest.mark.parametrize("sessions", [b"", b"table"])
def test_a_reserved_name_is_refused(store, name, sessions):
    directory, metadata = write(store, 7)
    (directory / name).write_bytes(b"of the machine")

    with pytest.raises(SnapshotError, match=f"a file named '{name}'"):
        store.publish(directory, metadata, sessions)


def test_a_staged_snapshot_needs_a_checksum_of_bytes(store):
    directory, metadata = write(store, 7)
    with_text = SnapshotMetadata(metadata.last_included, metadata.checksum.hex(), metadata.format)

    with pytest.raises(SnapshotCorruptionError):
        store.stage(directory, with_text, b"")


def test_a_staged_snapshot_is_verified_with_all_its_files(store):
    staged = store.stage(*write(store, 7), b"")
    store.verify(staged)
    (staged.directory / "added").write_bytes(b"not in the checksum")

    with pytest.raises(SnapshotCorruptionError):
        store.verify(staged)


# The store's directory


def test_opening_deletes_unfinished_snapshots_and_nothing_else(store):
    finished = publish(store, 7).directory.name
    write(store, 8)
    (store.directory / f"{finished}.new").mkdir()
    (store.directory / "notes.new").mkdir()
    (store.directory / "fetched.new").write_text("a file")

    store.open()

    assert names_in(store.directory) == [finished, "fetched.new", "notes.new"]


def test_a_new_directory_is_empty(store):
    write(store, 7)

    assert names_in(store.new_directory("taken")) == []


def test_a_deleted_store_is_made_again_but_not_a_deleted_data_directory(tmp_path):
    store = SnapshotStore(tmp_path / "data" / "snapshots")
    store.open()
    store.directory.rmdir()
    assert store.list() == []
    assert store.new_directory("taken").is_dir()

    shutil.rmtree(tmp_path / "data")

    with pytest.raises(StorageError):
        store.new_directory("taken")
    assert names_in(tmp_path) == []


def test_the_list_has_the_readable_snapshots_with_the_newest_first(store, caplog):
    for index in 9, 100:
        publish(store, index)
    unreadable = publish(store, 10).directory
    (unreadable / "SNAPSHOT").write_bytes(b"damaged")
    (store.directory / f"{1:020}-{200:020}").write_text("a file")

    assert indexes_in(store) == [100, 9]
    assert len(store.paths()) == 3
    assert f"this snapshot is not used: {unreadable}" in caplog.text


def test_a_shortage_of_descriptors_does_not_hide_a_snapshot(store, monkeypatch):
    def refuse(_path):
        raise OSError(errno.EMFILE, "Too many open files")

    publish(store, 7)

    with monkeypatch.context() as patch:
        patch.setattr("pathlib.Path.read_bytes", refuse)
        with pytest.raises(StorageError, match="Too many open files"):
            store.list()


# Verifying


@pytest.mark.parametrize("compares_crcs", [False, True])
@pytest.mark.parametrize("skip", [Skip.NEVER, Skip.IF_UNCHANGED])
def test_damage_is_found_and_then_never_trusted(store, compares_crcs, skip):
    store.compares_crcs = compares_crcs
    snapshot = publish(store, 7)
    damage(snapshot)
    store.verify(snapshot, Skip.IF_VERIFIED)

    with pytest.raises(SnapshotCorruptionError):
        store.verify(snapshot, skip)
    with pytest.raises(SnapshotCorruptionError):
        store.verify(snapshot, Skip.IF_VERIFIED)


@pytest.mark.parametrize("event", ["a restart", "a removal", "another checksum"])
def test_a_verification_does_not_count_for_what_may_be_other_files(store, event):
    snapshot = publish(store, 7)
    other_store = SnapshotStore(store.directory)
    if event == "a restart":
        store.open()
    elif event == "a removal":
        store.remove(snapshot.directory)
        publish(other_store, 7)
    else:
        snapshot = publish(other_store, 7, b"other")
    damage(snapshot)

    with pytest.raises(SnapshotCorruptionError):
        store.verify(snapshot, Skip.IF_VERIFIED)


@pytest.mark.parametrize("compares_crcs", [False, True])
def test_a_snapshot_is_sent_only_if_it_has_the_given_checksum(store, compares_crcs):
    store.compares_crcs = compares_crcs
    snapshot = publish(store, 7)
    checksum = snapshot.metadata.checksum

    def send(checksum):
        return b"".join(store.send_files(snapshot.directory, checksum=checksum))

    assert send(checksum) == send(None)
    with pytest.raises(SnapshotCorruptionError):
        send(bytes(32))

    damage(snapshot)
    with pytest.raises(SnapshotCorruptionError):
        send(checksum)


def test_a_snapshot_of_several_files_is_verified_without_crcs(store):
    store.compares_crcs = True
    directory, _ = write(store, 7)
    (directory / "more").write_bytes(b"more")
    metadata = SnapshotMetadata(LogId(1, 7), checksum_of(directory), "custom/1")
    snapshot = store.publish(directory, metadata)
    damage(snapshot)

    with pytest.raises(SnapshotCorruptionError):
        store.verify(snapshot)


# Keeping and deleting


@pytest.mark.parametrize(
    ("count", "damaged", "also", "oldest_kept", "left"),
    [
        (1, None, None, 4, [4]),
        (2, None, None, 3, [4, 3]),
        (5, None, None, 0, [4, 3, 2, 1]),
        (2, 4, None, 2, [4, 3, 2]),
        (2, 3, None, 2, [4, 3, 2]),
        (4, 1, None, 0, [4, 3, 2, 1]),
        (2, None, 2, 2, [4, 3, 2]),
        (2, None, 4, 3, [4, 3]),
    ],
)
def test_only_snapshots_before_enough_sound_ones_are_deleted(
    store, count, damaged, also, oldest_kept, left
):
    snapshots = {index: publish(store, index) for index in (1, 2, 3, 4)}
    if damaged:
        damage(snapshots[damaged])

    assert store.keep(count, snapshots.get(also)) == oldest_kept

    assert indexes_in(store) == left


@pytest.mark.parametrize(
    ("count", "damaged", "trusts_verified", "is_found"),
    [(1, 3, False, True), (2, 2, False, True), (2, 3, False, False), (2, 2, True, False)],
)
def test_the_oldest_snapshot_to_keep_is_read_although_it_seems_unchanged(
    store, monkeypatch, caplog, count, damaged, trusts_verified, is_found
):
    monkeypatch.setattr("dengine_sm.snapshots._store.new_stamp", lambda _: "unchanged")
    monkeypatch.setattr("dengine_sm.snapshots._store.stamp_of", lambda _: "unchanged")
    snapshots = {index: publish(store, index) for index in (1, 2, 3)}
    damage(snapshots[damaged])

    store.keep(count, trusts_verified=trusts_verified)

    assert len(store.list()) == (count + 1 if is_found else count)
    assert ("this snapshot is not used" in caplog.text) == is_found


def test_a_kill_during_a_removal_leaves_the_whole_snapshot_or_nothing(tmp_path, store):
    snapshot = publish(store, 7)
    with Disk(tmp_path) as disk:
        store.remove(snapshot.directory)
    assert names_in(store.directory) == []

    for files in disk.steps:
        lay_out(files, tmp_path, newest)
        store.open()
        for path in store.directory.iterdir():
            describe(path).verify()


def test_a_removal_is_not_stopped_by_the_rest_of_an_earlier_one(store):
    snapshot = publish(store, 7)
    shutil.copytree(snapshot.directory, snapshot.directory.with_suffix(".new"))

    store.remove(snapshot.directory)

    assert names_in(store.directory) == []


def test_a_removal_keeps_the_files_of_other_programs(store, caplog):
    snapshot = publish(store, 7)
    (snapshot.directory / "notes").write_text("mine")

    store.remove(snapshot.directory)

    [kept] = store.directory.iterdir()
    assert names_in(kept) == ["notes"]
    assert f"were moved to {kept}" in caplog.text


def test_a_removal_leaves_a_link_and_what_it_leads_to(tmp_path, store):
    snapshot = publish(store, 7)
    snapshot.directory.symlink_to(snapshot.directory.rename(tmp_path / "elsewhere"))

    store.remove(snapshot.directory)

    assert store.list() == [snapshot]
