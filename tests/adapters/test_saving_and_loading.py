"""What the four methods leave in a machine's files and connections, also when they fail."""

from __future__ import annotations

import errno
import os
import sqlite3
from contextlib import ExitStack

import attrs
import pytest

from dengine_sm import (
    CorruptionError,
    Entry,
    LogId,
    NotRunningError,
    QueryError,
    Rejected,
    SimpleStateMachine,
    SnapshotError,
    StorageError,
)
from dengine_sm._adapters.simple.boundary import authors_object
from dengine_sm.plugins._loader.source import snapshot_into


class Notes(SimpleStateMachine):
    """Keeps its notes in SQLite, and commits nothing itself."""

    def __init__(self):
        self.db = sqlite3.connect(self.directory / "db")
        self.db.execute("CREATE TABLE notes (text)")
        self.db.execute("INSERT INTO notes VALUES (?)", [b"<"])

    def apply(self, command):
        self.db.execute("INSERT INTO notes VALUES (?)", [command])
        if command == b"!":
            raise Rejected("too late")

    def query(self, query):
        notes = b"".join(text for [text] in self.db.execute("SELECT text FROM notes"))
        self.db.execute("DELETE FROM notes")
        return notes

    def save(self, path):
        path.write_bytes(b"".join(text for [text] in self.db.execute("SELECT text FROM notes")))

    def load(self, path):
        self.db.execute("UPDATE notes SET text = ?", [path.read_bytes()])


@pytest.fixture
def start(tmp_path_factory):
    def start(**methods):
        machine = type("Mine", (Notes,), methods)(tmp_path_factory.mktemp("machine"))
        machine.start()
        stack.callback(machine.stop)
        return machine

    with ExitStack() as stack:
        yield start


async def apply(machine, *commands):
    numbered = enumerate(commands, machine.last_applied().index + 1)
    return await machine.apply_chunk([Entry(index, 1, 0, 0, data) for index, data in numbered])


def raising(error):
    def method(self, argument):
        raise error

    return method


def os_error(number):
    return OSError(number, os.strerror(number))


async def test_neither_a_rejection_nor_a_query_undoes_or_adds_a_change(start, tmp_path):
    machine = start()
    await apply(machine, b"!", b"a", b"!", b"b")
    assert [machine.handle_query(b"") for _ in range(2)] == [b"<ab"] * 2
    metadata = await snapshot_into(tmp_path, machine)

    loaded = start()
    await loaded.apply_snapshot_from_file(metadata, tmp_path)
    await apply(loaded, b"!")

    assert loaded.handle_query(b"") == b"<ab"
    assert loaded.last_applied() == LogId(1, 5)


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (Rejected("why"), QueryError),
        (KeyError("why"), QueryError),
        (StorageError("why"), StorageError),
        (NotRunningError("why"), NotRunningError),
    ],
)
def test_only_errors_of_the_node_pass_through_a_query(start, error, expected):
    with pytest.raises(expected, match="why"):
        start(query=raising(error)).handle_query(b"")


async def test_a_full_disk_in_apply_is_damage_because_half_a_command_may_be_stored(start):
    machine = start(apply=raising(StorageError(os.strerror(errno.ENOSPC))))

    with pytest.raises(CorruptionError):
        await apply(machine, b"a")


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (os_error(errno.ENOSPC), StorageError),
        (os_error(errno.EMFILE), StorageError),
        (ValueError("unreadable"), SnapshotError),
    ],
)
async def test_a_failed_load_blames_the_snapshot_only_if_the_host_is_sound(
    start, tmp_path, error, expected
):
    def load_and_fail(self, path):
        Notes.load(self, path)
        self.db.commit()
        connections.append(self.db)
        raise error

    def is_first_connection_open(self, query):
        try:
            connections[0].execute("SELECT 1")
        except sqlite3.ProgrammingError:
            return Notes.query(self, query)
        return b"still open"

    connections = []
    original = start()
    await apply(original, b"a")
    metadata = await snapshot_into(tmp_path, original)
    machine = start(load=load_and_fail, query=is_first_connection_open)

    with pytest.raises(expected) as raised:
        await machine.apply_snapshot_from_file(metadata, tmp_path)

    assert type(raised.value) is expected
    assert machine.handle_query(b"") == b"<"
    assert machine.last_applied() == LogId.ZERO


@pytest.mark.parametrize(
    ("save", "message"),
    [
        (lambda self, path: None, "wrote nothing"),
        (lambda self, path: path.mkdir(), r"wrote \['state/'\]"),
        (lambda self, path: path.with_name("other").touch(), r"wrote \['other'\]"),
        (raising(ValueError("why")), "Mine.save raised ValueError: why"),
    ],
)
async def test_a_save_without_its_one_file_gives_no_snapshot(start, tmp_path, save, message):
    with pytest.raises(SnapshotError, match=message):
        await snapshot_into(tmp_path, start(save=save))


def test_a_stop_deletes_the_files_of_the_state(start):
    machine = start()
    directory = machine.directory
    assert (directory / "db").exists()

    machine.stop()

    assert not directory.exists()


async def test_load_learns_the_format_in_which_its_snapshot_was_saved(start, tmp_path):
    formats = []
    metadata = await snapshot_into(tmp_path, start())
    machine = start(load=lambda self, path: formats.append(self.loaded_format))

    for format in ("Mine/0", ""):
        await machine.apply_snapshot_from_file(attrs.evolve(metadata, format=format), tmp_path)

    assert formats == ["Mine/0", machine.snapshot_format]


def test_a_stop_closes_the_connections_of_a_machine(start):
    machine = start()
    db = authors_object(machine).db

    machine.stop()

    with pytest.raises(sqlite3.ProgrammingError, match="closed database"):
        db.interrupt()
