"""`DataDirectory` by itself: its lock, the files STATE and STATES, and what a crash leaves."""

import errno
import os
import shutil
from contextlib import ExitStack

import pytest
from support.disk import Disk, lay_out, oldest

from dengine_sm import LogId, Survives
from dengine_sm._base.codec import decode, encode
from dengine_sm.errors import DataLossError, StateDivergenceError, StorageError, StorageFormatError
from dengine_sm.files import create_identity, read_file, remove_directory, write_file
from dengine_sm.node._state import data_directory
from dengine_sm.node._state.data_directory import (
    DataDirectory,
    hand_to_owner,
    is_only_restored,
    reached_in,
    stored_by,
)

SEGMENT = f"log/{1:020}.log"
SNAPSHOT = f"snapshots/{1:020}-{1:020}"
RESTORED = [SEGMENT, "log/SYNCED", "log-00000001.new/part", f"{SNAPSHOT}/SNAPSHOT", ".backup"]

needs_proc = pytest.mark.skipif(not os.path.isdir("/proc/self/fd"), reason="`Disk` needs /proc")


@pytest.fixture
def data(tmp_path):
    (tmp_path / "disk").mkdir()
    return tmp_path / "disk" / "data"


@pytest.fixture
def unopened(data):
    """Return a function that makes a `DataDirectory`, which is closed after the test."""

    def unopened(path=data, **options):
        directory = DataDirectory(path, **options)
        stack.callback(directory.close)
        return directory

    with ExitStack() as stack:
        yield unopened


@pytest.fixture
def directory(unopened):
    directory = unopened()
    directory.open(False)
    return directory


@pytest.fixture(autouse=True)
def known_boot(monkeypatch):
    monkeypatch.setattr(data_directory, "_boot_id", lambda: "first boot")


def create(root, *names):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(b"content")


def files_in(root):
    return {str(path.relative_to(root)) for path in root.rglob("*") if path.is_file()}


def use_new_state(directory):
    state = directory.new_state(remove_directory)
    directory.use_state(state, "file")
    return state


def listed_in(data):
    return decode(read_file(data / "STATES"))[1]


def after_power_loss(disk, tmp_path):
    lay_out(disk.steps[-1], tmp_path / "crashed", oldest)
    return tmp_path / "crashed" / "data"


# Opening


def test_a_required_directory_is_not_created(unopened, data):
    with pytest.raises(DataLossError, match=r"require_data is set.*Nothing was changed$"):
        unopened().open(True)

    assert not data.exists()


def test_the_error_of_a_required_directory_names_its_backup(unopened):
    with pytest.raises(DataLossError, match=r"Nothing was changed. If the disk.*restore.*vault"):
        unopened().check_required(True, "vault")


def test_a_required_directory_with_data_opens(unopened, data):
    create(data, SEGMENT)

    unopened().open(True)


@pytest.mark.parametrize(
    ("names", "is_new", "is_restored"),
    [
        ([], True, False),
        (["LOCK", "STATE.tmp", "a.new", ".hidden", "log/.hidden", "snapshots/a.new"], True, False),
        (["log"], False, False),
        (["other/.hidden"], False, False),
        ([SEGMENT], False, False),
        ([f"{SNAPSHOT}/SNAPSHOT"], False, False),
        ([SEGMENT, "log/SYNCED"], False, True),
        ([SEGMENT, "log/SYNCED", "CLUSTER_ID"], False, False),
        ([SEGMENT, "log/SYNCED", "state-1/STATE_ID"], False, False),
    ],
)
def test_its_files_tell_whether_a_directory_is_new_or_restored(
    unopened, data, names, is_new, is_restored
):
    create(data, *names)
    directory = unopened()

    directory.open(False)

    assert (directory.is_new, directory.is_restored) == (is_new, is_restored)


def test_a_moved_directory_opens_only_on_request(unopened, data):
    data.mkdir()
    write_file(data / "MOVED", b"has gone to another log\nmore")
    directory = unopened()

    with pytest.raises(StorageError, match=r"has gone to another log$"):
        directory.open(False)
    directory.open(False, ignores_move=True)


def test_a_half_restored_directory_does_not_open_but_may_be_filled(unopened, data):
    create(data, "RESTORING/part", SEGMENT)
    directory = unopened()

    with pytest.raises(StorageError, match="restore has not finished"):
        directory.open(False)
    assert directory.lock_if_unfilled()


def test_a_noted_divergence_is_raised_again(directory):
    directory.refuse_diverged()

    directory.note_divergence(StateDivergenceError("they differ", log_id=LogId(3, 7)))

    with pytest.raises(StateDivergenceError, match="they differ") as caught:
        directory.refuse_diverged()
    assert caught.value.log_id == LogId(3, 7)


def test_a_directory_is_locked_again_after_a_close(directory, unopened):
    directory.close()
    other = unopened()
    other.open(False)

    with pytest.raises(StorageError):
        directory.open(False)


def test_only_an_unfilled_directory_is_locked_for_a_restore(unopened, data):
    restoring = unopened()
    assert restoring.lock_if_unfilled()
    with pytest.raises(StorageError):
        unopened().open(False)

    create(data, SEGMENT)

    assert not unopened().lock_if_unfilled()


def test_readers_share_a_directory_and_keep_nodes_out(directory, unopened):
    state = use_new_state(directory)
    directory.close()
    readers = [unopened(), unopened()]

    for reader in readers:
        reader.open_to_read()

    assert [reader.state for reader in readers] == [state, state]
    with pytest.raises(StorageError):
        directory.open(False)


def test_a_reader_refuses_an_empty_directory(unopened, data):
    data.mkdir()

    with pytest.raises(DataLossError, match="holds no data"):
        unopened().open_to_read()


@needs_proc
def test_a_directory_that_a_killed_node_has_created_is_made_durable(unopened, data, tmp_path):
    with Disk(data.parent) as disk:
        data.mkdir()
        unopened().open(False)

    assert after_power_loss(disk, tmp_path).is_dir()


def test_the_cluster_id_is_random_and_lasts_until_its_file_is_damaged(directory, data):
    first = directory.cluster_id()
    assert directory.cluster_id() == first

    create(data, "CLUSTER_ID")

    assert directory.cluster_id() not in (first, 0)


# Restoring


def test_a_restore_begins_without_the_remains_of_a_killed_one(directory, data):
    directory.expect("", "wallet/1")
    create(data, *RESTORED, "RESTORING/scratch/part", "snapshots/fetched.new/part", "notes")

    with directory.restoring() as scratch:
        assert files_in(data) == {"LOCK", "notes"}
        assert scratch.is_dir()
        assert not (data / "snapshots").exists()
        assert directory.format == ""


@needs_proc
def test_a_power_loss_during_a_restore_leaves_its_marker(directory, data, tmp_path):
    with Disk(data.parent) as disk, directory.restoring():
        directory.expect("", "wallet/1")
        lay_out(disk.note_step(), tmp_path / "crashed", oldest)

    assert DataDirectory(tmp_path / "crashed" / "data").is_unfilled()


@needs_proc
def test_a_finished_restore_is_not_repeated_after_a_power_loss(directory, data, tmp_path):
    with Disk(data.parent) as disk, directory.restoring():
        directory.expect("", "wallet/1")

    assert not DataDirectory(after_power_loss(disk, tmp_path)).is_unfilled()


@needs_proc
def test_a_failed_restore_deletes_its_files_durably_before_its_marker(directory, data):
    with Disk(data.parent) as disk, pytest.raises(KeyError), directory.restoring():
        directory.expect("", "wallet/1")
        raise KeyError

    number = disk.steps[0][0][-1]["data"]
    for step in disk.steps:
        versions = step[number]  # each entry of a folder may come from any of its versions
        if any("STATE" in names for names in versions):
            assert all("RESTORING" in names for names in versions)
    assert os.listdir(data) == ["LOCK"]


# The state directories


def test_a_new_state_replaces_all_states_but_the_one_in_use(directory, data):
    in_use = use_new_state(directory)
    abandoned = directory.new_state(remove_directory)
    create(abandoned, "rows")

    newest = directory.new_state(remove_directory)

    assert [in_use.name, newest.name] == listed_in(data) == ["state-1", "state-2"]
    assert directory.states() == [in_use, newest]
    assert not files_in(newest)


def test_a_new_state_passes_the_folders_of_other_programs(directory, data):
    create(data, "state-1/rows", "state-2/rows", "state-x/STATE_ID")

    state = use_new_state(directory)
    directory.discard_others(remove_directory)

    assert state.name == "state-3"
    assert directory.states() == [state]
    assert files_in(data) >= {"state-1/rows", "state-2/rows", "state-x/STATE_ID"}


def test_a_state_is_known_by_the_list_the_record_or_its_identity(directory, data):
    in_use = use_new_state(directory)
    create(data, "state-10/rows", "state-9/STATE_ID", "state-8/rows")
    write_file(data / "STATES", encode([1, ["state-10"]]))

    assert directory.states() == [in_use, data / "state-9", data / "state-10"]


def test_a_state_stays_listed_until_it_is_gone(directory, data):
    use_new_state(directory)
    use_new_state(directory)

    directory.discard_others(lambda _: None)
    assert listed_in(data) == ["state-1", "state-2"]

    directory.discard_others(remove_directory)
    assert listed_in(data) == ["state-2"]


def test_without_a_record_the_oldest_state_is_kept_but_not_trusted(directory, data):
    old = use_new_state(directory)
    create(old, "rows")
    directory.new_state(remove_directory)
    create(data, "STATE")

    directory.open(False)

    assert directory.state == old
    assert "no record" in directory.why_not_reusable("file", Survives.POWER_LOSS, False)
    assert not directory.has_files_of_another("lmdb")


def test_a_deleted_cache_leaves_the_next_node_at_its_path_alone(unopened, data, monkeypatch):
    monkeypatch.setattr("secrets.randbelow", lambda _: 500)
    first = unopened(is_cache=True)
    first.open(False)
    assert use_new_state(first).name == "state-501"
    data.rename(data.with_name("deleted"))
    second = unopened()
    second.open(False)
    state = use_new_state(second)

    with pytest.raises(StorageError, match="was deleted"):
        first.discard_others(remove_directory)
    with pytest.raises(StorageError, match="was deleted"):
        first.delete_snapshots(lambda: 0)
    with pytest.raises(StorageError, match="was deleted"):
        first.note_reached(LogId(1, 5))

    assert state.is_dir()
    assert reached_in(data) == LogId.ZERO


# The file STATE


@pytest.mark.parametrize(
    ("sessions", "opened_by", "head", "tail"),
    [
        (b"", "wallet/1", [], []),
        (b"table", "wallet/1", [2], [b"table"]),
        (b"", "wallet/2", [3], [b"", "wallet/2"]),
        (b"table", "wallet/2", [3], [b"table", "wallet/2"]),
    ],
)
def test_the_record_has_the_lowest_version_that_holds_it(
    directory, data, sessions, opened_by, head, tail
):
    state = use_new_state(directory)
    directory.note_reached(LogId(3, 7))

    directory.use_state(state, "file", "wallet/1", sessions, opened_by)

    place = ["first boot", state.stat().st_dev, state.stat().st_ino]
    fields = ["state-1", "file", 0, *place, "wallet/1", 3, 7]
    assert decode(read_file(data / "STATE")) == [*head, *fields, *tail]

    directory.open(False)
    assert (directory.format, directory.state_format) == ("wallet/1", opened_by)
    assert (directory.sessions, directory.reached) == (sessions, LogId(3, 7))


@pytest.mark.parametrize("first", [4, "state-x", "other-1"])
def test_an_intact_record_of_an_unknown_form_is_refused(directory, data, first):
    write_file(data / "STATE", encode([first, "file", 0, "", 0, 0]))

    with pytest.raises(StorageFormatError):
        directory.open(False)


def test_a_directory_is_only_restored_until_a_state_is_recorded(directory, data):
    assert is_only_restored(data)

    directory.expect("lmdb", "kv/3")
    assert is_only_restored(data)
    assert (stored_by(data), directory.format) == ("lmdb", "kv/3")

    use_new_state(directory)
    assert not is_only_restored(data)


def test_only_files_make_a_state_that_of_another_backend(directory):
    assert not directory.has_files_of_another("lmdb")
    state = use_new_state(directory)
    assert not directory.has_files_of_another("lmdb")

    create(state, "rows")

    assert directory.has_files_of_another("lmdb")
    assert not directory.has_files_of_another("file")


@needs_proc
def test_a_closed_state_is_whole_after_a_power_loss(directory, data, tmp_path):
    state = use_new_state(directory)

    with Disk(data.parent) as disk:
        create(state, "rows")
        directory.mark_closed(LogId(3, 7))

    crashed = after_power_loss(disk, tmp_path)
    assert reached_in(crashed) == LogId(3, 7)
    assert (crashed / state.name / "rows").read_bytes() == b"content"


@pytest.mark.parametrize(("number", "backend"), [(errno.EIO, ""), (errno.EMFILE, "file")])
def test_a_failed_sync_withdraws_the_record_unless_resources_were_short(
    directory, data, monkeypatch, number, backend
):
    def fail(_):
        raise OSError(number, os.strerror(number))

    use_new_state(directory)
    monkeypatch.setattr(data_directory, "sync_state", fail)

    with pytest.raises(StorageError):
        directory.mark_closed(LogId(3, 7))

    assert (stored_by(data), reached_in(data)) == (backend, LogId.ZERO)


# Trust in a state's files


@pytest.mark.parametrize(
    ("then", "now", "is_same"), [("a", "a", True), ("a", "b", False), ("", "", False)]
)
def test_an_open_state_is_trusted_only_in_the_same_boot(directory, monkeypatch, then, now, is_same):
    monkeypatch.setattr(data_directory, "_boot_id", lambda: then)
    use_new_state(directory)
    monkeypatch.setattr(data_directory, "_boot_id", lambda: now)

    assert (directory.why_not_reusable("file", Survives.KILL, False) is None) == is_same
    assert directory.was_opened_since_boot() == is_same

    directory.mark_closed(LogId(1, 1))

    assert directory.why_not_reusable("file", Survives.KILL, False) is None
    assert not directory.was_opened_since_boot()


def test_a_copy_of_an_open_state_is_not_read(directory, data, tmp_path):
    state = use_new_state(directory)
    copy = DataDirectory(shutil.copytree(data, tmp_path / "copy"))

    assert DataDirectory(data).readable_state("file", Survives.KILL, False) == state
    with pytest.raises(StorageError, match="copied while it was in use"):
        copy.readable_state("file", Survives.KILL, False)
    assert not copy.was_opened_since_boot()


def test_a_state_on_a_server_needs_its_own_identity(directory, data, tmp_path):
    state = use_new_state(directory)
    directory.mark_closed(LogId(1, 1))
    assert "lost its identity" in directory.why_not_reusable("file", Survives.KILL, True)

    create_identity(state)
    assert directory.why_not_reusable("file", Survives.KILL, True) is None

    copy = DataDirectory(shutil.copytree(data, tmp_path / "copy"))
    with pytest.raises(StorageError, match="was copied"):
        copy.readable_state("file", Survives.KILL, False)


def test_a_missing_state_is_not_reused(directory):
    use_new_state(directory).rmdir()

    assert directory.why_not_reusable("file", Survives.KILL, False) == "its directory is missing"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change an owner")
def test_root_hands_only_its_own_files_of_a_node_to_the_owner(data):
    create(data, "STATE", "STATES", "notes", SEGMENT)
    os.chown(data, 1234, 1234)
    os.chown(data / "STATES", 77, 77)

    hand_to_owner(data)

    owners = {name: (data / name).stat().st_uid for name in files_in(data)}
    assert owners == {"STATE": 1234, SEGMENT: 1234, "STATES": 77, "notes": 0}
