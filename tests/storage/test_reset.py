"""`reset` of a built-in machine, where its directory cannot be renamed, and in subclasses."""

import errno
import os
import shutil
from contextlib import ExitStack
from itertools import count
from pathlib import Path

import pytest
from support.kv_machines import entries_of, snapshot_of
from support.nodes import ENGINES, JournalEngine, source_of

from dengine_sm import BaseStateMachine, LogId
from dengine_sm.errors import DEngineError
from dengine_sm.kv import KeyValueStateMachine, Put, encode_command

LOG = entries_of([(encode_command(Put(b"key", value)), 0) for value in (b"first", b"second")])


class Killed(BaseException):
    """Ends a call as a kill would, past every handler of errors."""


def on_journal(directory):
    return KeyValueStateMachine(directory, JournalEngine(directory))


@pytest.fixture
def filled(tmp_path):
    async def machine_with_a_key(create=on_journal, name="state"):
        (tmp_path / name).mkdir()
        machine = create(tmp_path / name)
        machine.start()
        stack.callback(machine.stop)
        await machine.apply_chunk(LOG[:1])
        return machine

    with ExitStack() as stack:
        yield machine_with_a_key


@pytest.fixture
def refuse(monkeypatch):
    """Return a function that makes a function of `os` fail for some paths."""

    def patch(name, number, is_refused):
        function = getattr(os, name)

        def refusing(path, *arguments, **options):
            if is_refused(Path(path)):
                raise OSError(number, os.strerror(number))
            return function(path, *arguments, **options)

        monkeypatch.setattr(os, name, refusing)

    return patch


@pytest.fixture
def overlay(refuse):
    refuse("rename", errno.EXDEV, Path.is_dir)


def kill_at_deletion(monkeypatch, number):
    unlink = os.unlink
    numbers = count(1)

    def unlink_or_die(*arguments, **options):
        if next(numbers) == number:
            raise Killed
        unlink(*arguments, **options)

    monkeypatch.setattr(os, "unlink", unlink_or_die)


def state_of(machine):
    return machine.get(b"key"), machine.last_applied()


@pytest.mark.parametrize("backend", ENGINES)
async def test_a_directory_of_an_image_is_emptied_in_place(filled, overlay, backend, tmp_path):
    machine = await filled(source_of(backend).create)
    (machine.directory / "own" / "folder").mkdir(parents=True)
    (tmp_path / "outside" / "folder").mkdir(parents=True)
    (machine.directory / "own link").symlink_to(tmp_path / "outside")

    await machine.reset()

    assert state_of(machine) == (None, LogId.ZERO)
    assert [*tmp_path.rglob(".*"), *tmp_path.rglob("own*")] == []
    assert (tmp_path / "outside" / "folder").exists()


@pytest.mark.parametrize(
    ("function", "number", "is_refused"),
    [
        pytest.param("rename", errno.ENOSYS, Path.is_dir, id="no renames"),
        pytest.param("mkdir", errno.ENOSPC, lambda path: not path.exists(), id="no room"),
        pytest.param("chmod", errno.EPERM, Path.is_dir, id="no modes"),
        pytest.param("open", errno.EACCES, lambda path: (path / "state").exists(), id="parent"),
    ],
)
async def test_no_refused_step_prevents_a_reset(
    filled, refuse, tmp_path, function, number, is_refused
):
    machine = await filled()
    refuse(function, number, is_refused)

    await machine.reset()

    assert state_of(machine) == (None, LogId.ZERO)
    assert [*tmp_path.rglob(".*")] == []


async def test_a_directory_with_the_longest_name_is_reset(filled):
    machine = await filled(name="n" * 255)

    await machine.reset()

    assert state_of(machine) == (None, LogId.ZERO)


async def test_a_file_with_the_name_for_the_old_directory_stays(filled, tmp_path):
    machine = await filled()
    (tmp_path / ".state.deleted").write_text("other")

    await machine.reset()

    assert state_of(machine) == (None, LogId.ZERO)
    assert (tmp_path / ".state.deleted").read_text() == "other"


async def test_a_disk_without_room_for_the_mark_is_freed(filled, overlay, refuse):
    machine = await filled()
    refuse("open", errno.ENOSPC, lambda path: path.suffix == ".tmp")

    await machine.reset()

    assert state_of(machine) == (None, LogId.ZERO)


@pytest.mark.parametrize("deletion", [1, 2, 3, 4])
async def test_a_start_finishes_a_reset_that_was_killed(filled, overlay, monkeypatch, deletion):
    machine = await filled()
    for name in ("before the journal", "past the journal"):
        (machine.directory / name).touch()
    kill_at_deletion(monkeypatch, deletion)
    with pytest.raises(DEngineError):
        await machine.reset()

    machine.start()

    assert state_of(machine) == (None, LogId.ZERO)
    assert [path.name for path in machine.directory.iterdir()] == ["journal"]


@pytest.mark.parametrize("is_killed", [False, True])
async def test_a_snapshot_in_a_directory_of_an_image_stays(
    filled, overlay, monkeypatch, tmp_path, is_killed
):
    machine = await filled()
    metadata = await snapshot_of(machine, tmp_path / "snapshot")
    inside = shutil.copytree(tmp_path / "snapshot", machine.directory / "snapshots" / "1")
    (inside.parent / "other").touch()
    await machine.apply_chunk(LOG[1:])
    if is_killed:
        kill_at_deletion(monkeypatch, 1)
        with pytest.raises(DEngineError):
            await machine.apply_snapshot_from_file(metadata, inside)
        machine.start()

    await machine.apply_snapshot_from_file(metadata, inside)

    assert machine.get(b"key") == b"first"
    assert [*inside.parent.iterdir()] == [inside]


class Recording(BaseStateMachine):
    lengths = ()

    async def reset(self):
        self.lengths += (self.len(),)
        await super().reset()
        self.lengths += (self.len(),)


class WithLaterReset(KeyValueStateMachine, Recording):
    def __init__(self, directory):
        super().__init__(directory, JournalEngine(directory))


async def test_the_reset_of_a_later_base_class_is_called(filled):
    machine = await filled(WithLaterReset)

    await machine.reset()

    assert machine.lengths == (1, 0)


async def test_a_later_base_class_still_resets_a_linked_directory(filled, tmp_path):
    (await filled(WithLaterReset)).stop()
    (tmp_path / "link").symlink_to("state")
    machine = WithLaterReset(tmp_path / "link")
    machine.start()

    await machine.reset()

    assert machine.lengths == (1, 0)
    machine.stop()


async def test_a_later_base_class_does_not_delete_an_incoming_snapshot(filled):
    machine = await filled(WithLaterReset)
    metadata = await snapshot_of(machine, machine.directory / "snapshot")
    await machine.apply_chunk(LOG[1:])

    await machine.apply_snapshot_from_file(metadata, machine.directory / "snapshot")

    assert machine.get(b"key") == b"first"
