"""A process that runs out of file descriptors, memory or threads takes nothing for damaged."""

import errno
import io
import os
import sqlite3
from contextlib import closing

import pytest
from dengine_sm_sqlite import SQLiteEngine
from support.cli import cli
from support.descriptors import free_descriptors
from support.journal import Journal

from dengine_sm import (
    ClientError,
    CorruptionError,
    DEngineError,
    SimpleStateMachine,
    StorageError,
    connect,
)
from dengine_sm._base.system.shortage import is_shortage
from dengine_sm.storage._store import engine_errors

NO_FILES = os.strerror(errno.EMFILE)
SHORTAGES = [
    OSError(errno.ENFILE, os.strerror(errno.ENFILE)),
    MemoryError(),
    RuntimeError("can't start new thread"),
    Exception(f"IO error: while opening 000012.sst: {NO_FILES}"),
    Exception(f"mdb_env_open: {os.strerror(errno.ENOMEM)}"),
]


class Total(SimpleStateMachine):
    total, failure = 0, None

    def apply(self, command):
        self.total += 1
        return b"%d" % self.total

    def query(self, query):
        return b"%d" % self.total

    def save(self, path):
        path.write_text(str(self.total))

    def load(self, path):
        if (failure := Total.failure) and self.directory.is_relative_to(failure[0]):
            raise failure[1]
        self.total = int(path.read_text())


def append(data, **options):
    with connect(Journal, data, **options).serve() as journal:
        return journal.execute(Journal.append, "a")


def kept_in(data):
    return [*data.glob("state-*")], (data / "CLUSTER_ID").read_bytes()


def raising(error):
    def fail(*_):
        raise error

    return fail


@pytest.mark.parametrize("error", SHORTAGES, ids=repr)
def test_an_engine_that_reports_a_shortage_is_not_damaged(tmp_path, error):
    with pytest.raises(StorageError) as caught, engine_errors(tmp_path, "write"):
        raise error

    assert caught.type is StorageError
    assert is_shortage(caught.value)


def test_a_failure_without_a_cause_is_damage_only_with_descriptors_to_spare(tmp_path):
    with pytest.raises(CorruptionError), engine_errors(tmp_path, "open"):
        raise sqlite3.OperationalError("unable to open database file")
    with (
        free_descriptors(2),
        pytest.raises(StorageError, match=f"{NO_FILES}.*unable to open") as caught,
        engine_errors(tmp_path, "open"),
    ):
        raise sqlite3.OperationalError("unable to open database file")

    assert caught.type is StorageError


def test_a_damaged_key_that_quotes_a_shortage_is_damage():
    assert not is_shortage(CorruptionError(f"the row b'{NO_FILES}' is damaged"))


def test_an_error_about_the_users_data_reports_no_shortage():
    assert not is_shortage(ValueError("unknown state of a job: 'out of memory'"))


def test_sqlite_takes_a_header_that_forbids_writes_for_damage(tmp_path):
    with closing(engine := SQLiteEngine(tmp_path)):
        engine.open()
    times = (file := tmp_path / "state.sqlite").stat()
    with file.open("r+b") as header:
        os.pwrite(header.fileno(), b"\3", 18)
    os.utime(file, ns=(times.st_atime_ns, times.st_mtime_ns))

    with pytest.raises(CorruptionError, match="readonly"), engine_errors(tmp_path, "open"):
        SQLiteEngine(tmp_path).open()


@pytest.mark.slow
def test_a_state_that_does_not_open_for_a_shortage_is_kept(tmp_path, monkeypatch):
    append(tmp_path, backend="sqlite")
    before, real = kept_in(tmp_path), SQLiteEngine.open

    def open_state(engine):
        return (raising(MemoryError()) if before[0][0] == engine._path.parent else real)(engine)

    with monkeypatch.context() as patch, pytest.raises(StorageError, match="MemoryError"):
        patch.setattr(SQLiteEngine, "open", open_state)
        append(tmp_path)

    assert (append(tmp_path), kept_in(tmp_path)) == (2, before)


@pytest.mark.slow
def test_a_running_node_does_not_rebuild_for_damage_that_a_shortage_caused(tmp_path, monkeypatch):
    def write(*_):
        monkeypatch.undo()
        raise CorruptionError("cannot read a page") from SHORTAGES[0]

    with connect(Journal, tmp_path, backend="sqlite").serve() as journal:
        journal.execute(Journal.append, "a")
        before = kept_in(tmp_path)
        monkeypatch.setattr("dengine_sm.storage._store.StoredEngine.write", write)
        with pytest.raises(ClientError, match=NO_FILES):
            journal.execute(Journal.append, "b")

        assert (journal.execute(Journal.append, "c"), kept_in(tmp_path)) == (3, before)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["STATE", "STATES", "CLUSTER_ID", "SNAPSHOT"])
def test_a_file_that_cannot_be_opened_is_not_taken_for_lost(tmp_path, monkeypatch, name):
    with connect(Total, tmp_path).serve() as total:
        total.execute(b"+")
    real = io.open

    def open_file(path, *args, **options):
        if str(path).startswith(str(tmp_path)) and str(path).endswith(f"/{name}"):
            raise OSError(errno.EMFILE, NO_FILES)
        return real(path, *args, **options)

    monkeypatch.setattr(io, "open", open_file)
    with pytest.raises(StorageError, match=NO_FILES):
        connect(Total, tmp_path).serve()
    if name == "SNAPSHOT":
        assert cli("verify", "--target", tmp_path, code=4).stderr.startswith("error: ")


def test_a_snapshot_that_does_not_load_for_a_shortage_is_not_passed_over(tmp_path, monkeypatch):
    with connect(Total, tmp_path).serve() as total:
        total.execute(b"+")

    monkeypatch.setattr(Total, "failure", (tmp_path, MemoryError()))
    with pytest.raises(StorageError, match="out of memory") as caught:
        connect(Total, tmp_path).serve()

    assert caught.type is StorageError
    assert not caught.value.is_lasting


def test_sqlite_closes_and_opens_soundly_without_descriptors(tmp_path):
    (engine := SQLiteEngine(tmp_path)).open()
    engine.write({b"a": b"1"})
    with free_descriptors(0):
        with pytest.raises(OSError, match=NO_FILES):
            engine.get(b"a")
        engine.close()

    engine.open()
    with closing(engine):
        assert engine.get(b"a") == b"1"


@pytest.mark.slow
def test_serve_gives_up_on_a_primary_worker_that_refuses_connections(tmp_path):
    with connect(Journal, tmp_path).serve():
        standby = connect(Journal, tmp_path, timeout_s=0.3)
        with free_descriptors(15), pytest.raises(ClientError, match="too many open files"):
            standby.serve()


@pytest.mark.slow
@pytest.mark.parametrize(
    "backend", ["sqlite", "lmdb", pytest.param("rocksdb", marks=pytest.mark.exhaustive)]
)
def test_serve_names_the_cause_with_any_number_of_descriptors(tmp_path, backend):
    append(tmp_path, backend=backend)
    before, causes = kept_in(tmp_path), []
    for count in range(0, 32, 3):
        journal = connect(Journal, tmp_path)
        with free_descriptors(count):
            try:
                with journal.serve():
                    pass
            except (OSError, DEngineError) as exc:
                causes.append(str(exc))

    assert causes
    assert [one for one in causes if NO_FILES not in one] == []
    assert (append(tmp_path), kept_in(tmp_path)) == (2, before)
