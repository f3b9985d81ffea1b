"""Every file name that a node accepts in a snapshot works wherever that snapshot goes."""

import io
import json
import os
import resource
from contextlib import nullcontext
from random import Random

import pytest
from support.cli import cli
from support.logs import PLACES, location
from support.polling import until
from support.urls import url as url
from support.wallets import Wallet

from dengine_sm import LogId, SnapshotError, SnapshotMetadata, connect
from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm._tools.history.archive import check_archive, unpack_backup
from dengine_sm.config import BackupSection
from dengine_sm.snapshots import SnapshotStore, checksum_of, receive_files, send_files

NAMES = [
    *[".meta", "...", "..a", ".DS_Store", "lost+found", "Thumbs.db", " ", "a\nb", "\t", "..\\a"],
    *["-r", "*", "é", "e\u0301", "\u200b", "\U0001f600" * 63, "n" * 100, "n" * 101, "n" * 255],
    *["DSNP", "SNAPSHOT.new", "STATE", "STATE_ID", "LOCK", "rows.cbor", "etcd.db", "@LongLink"],
]


def publish(directory, files):
    (store := SnapshotStore(directory)).open()
    written = store.new_directory("taken")
    for name, content in files.items():
        (written / name).write_bytes(content)
    return store.publish(written, SnapshotMetadata(LogId(1, 1), checksum_of(written), ""))


def assert_arrives(snapshot, files, directory):
    snapshot.verify()
    archive = b"".join(send_files(snapshot.directory, checksum=snapshot.metadata.checksum))
    assert check_archive(io.BytesIO(archive)) == snapshot.metadata
    received = unpack_backup(io.BytesIO(archive), directory).directory
    assert {one.name: one.read_bytes() for one in received.iterdir()} == {
        **files,
        "SNAPSHOT": (snapshot.directory / "SNAPSHOT").read_bytes(),
    }


def test_a_snapshot_of_one_file_arrives_and_is_deleted_whole(tmp_path):
    for number, name in enumerate(NAMES):
        snapshot = publish(tmp_path / "sent", files := {name: b"state"})

        assert_arrives(snapshot, files, tmp_path / str(number))

        SnapshotStore(tmp_path / "sent").remove(snapshot.directory)
        assert list((tmp_path / "sent").iterdir()) == []


@pytest.mark.slow
def test_random_names_arrive_without_the_files_that_others_have_added(tmp_path):
    for seed in range(40):
        random = Random(seed)
        names = random.sample(NAMES, random.randint(0, 3))
        names += ["".join(random.choices(". \n\\aZé\x7f", k=random.randint(3, 9))) for _ in "ab"]
        files = {name: random.randbytes(random.choice([0, 1, 512])) for name in names}
        snapshot = publish(tmp_path / f"sent-{seed}", files)
        for name in random.sample(["._a", "notes.txt", "\udcff"], random.randint(0, 3)):
            (snapshot.directory / name).write_text("foreign")

        assert_arrives(snapshot, files, tmp_path / f"received-{seed}")


def test_a_snapshot_may_have_more_files_than_a_process_can_open(tmp_path):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    most = 2 * len(os.listdir("/dev/fd")) + 40
    files = {".meta": b"1", **{f"page-{number}": b"" for number in range(most)}}
    snapshot = publish(tmp_path / "sent", files)
    (snapshot.directory / ".DS_Store").write_text("foreign")

    resource.setrlimit(resource.RLIMIT_NOFILE, (most, limits[1]))
    try:
        assert_arrives(snapshot, files, tmp_path / "received")
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("SNAPSHOT.tmp", "a file named 'SNAPSHOT.tmp' into its snapshot"),
        ("\udcff", r"has a file named b'\\xff', expected a name in UTF-8"),
    ],
)
def test_a_name_that_cannot_be_kept_is_refused_also_with_sessions(tmp_path, name, message):
    (store := SnapshotStore(tmp_path)).open()
    ((written := store.new_directory("taken")) / name).write_text("state")

    with pytest.raises(SnapshotError, match=message):
        store.publish(written, SnapshotMetadata(LogId(1, 1), checksum_of(written), ""), b"sessions")


@pytest.mark.parametrize("sessions", [b"", b"sessions"])
def test_a_file_named_like_the_metadata_is_refused(tmp_path, sessions):
    (store := SnapshotStore(tmp_path)).open()
    ((written := store.new_directory("taken")) / "SNAPSHOT").write_text("never read")
    metadata = SnapshotMetadata(LogId(1, 1), checksum_of(written), "")
    message = "a file named 'SNAPSHOT' into its snapshot; the node needs that name"

    with pytest.raises(SnapshotError, match=message):
        store.publish(written, metadata, sessions)


def exists_in_any_case(path):
    return path.name.lower() in map(str.lower, os.listdir(path.parent))


@pytest.fixture
def case_sensitive(tmp_path):
    if tmp_path.with_name(tmp_path.name.upper()).exists():
        pytest.skip("the file system ignores letter case")


@pytest.mark.parametrize("name", ["snapshot", "SNAPSHOT.TMP"])
def test_a_reserved_name_in_another_case_gets_one_warning(case_sensitive, tmp_path, caplog, name):
    warn_once.cache_clear()

    for _ in range(2):
        publish(tmp_path, {name: b"state"}).verify()

    assert caplog.text.count(f"a file named {name!r}") == 1


@pytest.mark.parametrize("name", ["Snapshot", "snapshot.tmp"])
def test_a_reserved_name_is_refused_where_case_is_ignored(tmp_path, monkeypatch, name):
    ((written := (store := SnapshotStore(tmp_path)).new_directory("taken")) / name).touch()
    monkeypatch.setattr(os.path, "lexists", exists_in_any_case)

    with pytest.raises(SnapshotError, match=f"named {name!r}.*this file system ignores letter"):
        store.publish(written, SnapshotMetadata(LogId(1, 1), checksum_of(written), ""), b"sessions")


def test_a_backup_whose_names_collide_is_explained(case_sensitive, tmp_path, monkeypatch):
    archive = b"".join(send_files(publish(tmp_path / "linux", {"snapshot": b"1"}).directory))
    monkeypatch.setattr(os.path, "lexists", exists_in_any_case)

    with pytest.raises(SnapshotError, match=r"'snapshot'.*distinguishes letter case"):
        receive_files(io.BytesIO(archive), tmp_path)


def test_a_machine_may_copy_the_metadata_of_an_earlier_snapshot(tmp_path):
    metadata = (publish(tmp_path / "earlier", {}).directory / "SNAPSHOT").read_bytes()

    publish(tmp_path / "later", {"SNAPSHOT": metadata, "state": b"1"}).verify()


class Scattered(Wallet):
    """Writes its state under each of its names, and requires all of them."""

    snapshot_format, names = "wallet/1", NAMES
    has_reproducible_snapshots = False

    async def generate_snapshot_data(self, new_snapshot_dir, last_included):
        for name in self.names:
            (new_snapshot_dir / name).write_text(json.dumps(self.state))
        return checksum_of(new_snapshot_dir)

    async def apply_snapshot_from_file(self, metadata, snapshot_path):
        [text] = {(snapshot_path / name).read_text() for name in self.names}
        self.store(json.loads(text))

    def handle_query(self, query):
        return b"%d" % sum(amount for amount, _ in self.state[2])


class Hidden(Scattered):
    names = (".state",)


@pytest.mark.slow
@pytest.mark.parametrize("place", ["lite", *PLACES[1:]])
@pytest.mark.parametrize("machine", [Scattered, pytest.param(Hidden, marks=pytest.mark.exhaustive)])
def test_the_state_passes_through_every_place(machine, place, url, tmp_path, monkeypatch):
    def add_one(where, **options):
        monkeypatch.setenv("DENGINE_SM_CACHE_DIR", str(tmp_path / f"cache-{len(sums)}"))
        with connect(machine, where, **options).serve() as service:
            service.execute(b"1")
            sums.append(int(service.query(b"")))
            if options:
                cli("snapshot", "--target", where)
                until(lambda: [*backup.glob("snapshots/*/*")])

    sums, code = [], ["--machine", f"{__name__}:{machine.__name__}"]
    (backup := tmp_path / "backup").mkdir()
    continuous = BackupSection(str(backup), auto_restore=True)
    with nullcontext(url) if place == "lite" else location(place, tmp_path) as log:
        add_one(tmp_path / "first", backup=continuous)
        add_one(tmp_path / "replacement", backup=continuous)
        cli("verify", "--target", backup)
        cli("restore", backup, "--target", tmp_path / "restored")
        add_one(tmp_path / "restored")
        cli("move", tmp_path / "restored", "--target", log, *code)
        add_one(log)
        add_one(log)
        cli("backup", tmp_path / "file", "--target", log, *code)
        cli("verify", "--target", tmp_path / "file", *code)
        cli("restore", tmp_path / "file", "--target", tmp_path / "last")
        add_one(tmp_path / "last")

    assert sums == [1, 2, 3, 4, 5, 6]
