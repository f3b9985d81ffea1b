"""When a built-in machine opens, flushes, closes and destroys its engine."""

import asyncio
import shutil
from contextlib import ExitStack
from functools import partial

import pytest
from support.applications import Inventory
from support.kv_machines import snapshot_of
from support.nodes import JournalEngine

from dengine_sm import Entry, LogId
from dengine_sm.application import Application
from dengine_sm.errors import (
    CorruptionError,
    DEngineError,
    NotRunningError,
    SnapshotError,
    StorageError,
)
from dengine_sm.files import create_identity
from dengine_sm.kv import KeyValueStateMachine, MemoryEngine, Put, encode_command
from dengine_sm.snapshots import checksum_of
from dengine_sm.storage._machine import damage_in, take_hashed
from dengine_sm.storage._rows import STATE
from dengine_sm.storage._storage import Storage


class Noting:
    """Makes an engine note its calls in `calls`."""

    def __init__(self, directory):
        self.calls = []
        super().__init__(directory)

    def open(self):
        self.calls.append("open")
        super().open()

    def close(self):
        self.calls.append("close")
        super().close()

    def write(self, rows):
        self.calls.append("write the log id" if STATE in rows else "write")
        super().write(rows)

    def flush(self):
        self.calls.append("flush")
        super().flush()


class OnDisk(Noting, JournalEngine):
    has_checksums = True


class InMemory(Noting, MemoryEngine):
    pass


class OnServer(OnDisk):
    def destroy_state(self):
        self.calls.append("destroy")


@pytest.fixture
def start(tmp_path):
    def started(engine, name="state", machine_class=KeyValueStateMachine):
        directory = tmp_path / name
        directory.mkdir(exist_ok=True)
        machine = machine_class(directory, engine(directory))
        machine.start()
        stack.callback(machine.stop)
        return machine

    with ExitStack() as stack:
        yield started


async def put(machine, key):
    index = machine.last_applied().index + 1
    await machine.apply_chunk([Entry(index, 1, 0, 0, encode_command(Put(key, b"value")))])


def calls_of(machine):
    """Return the calls of a machine's engine since the last time."""
    calls = [*machine.storage_engine.calls]
    machine.storage_engine.calls.clear()
    return calls


@pytest.fixture
async def snapshot(start, tmp_path):
    writer = start(MemoryEngine, "writer")
    await put(writer, b"new")
    await put(writer, b"newer")
    return await snapshot_of(writer, tmp_path / "snapshot"), tmp_path / "snapshot"


# Starts and stops


def test_a_repeated_start_or_stop_does_not_reach_the_engine(start):
    machine = start(OnDisk)

    machine.start()
    machine.stop()
    machine.stop()

    assert calls_of(machine) == ["open", "close"]


@pytest.mark.parametrize("create", [KeyValueStateMachine, partial(Application, Inventory)])
def test_a_start_creates_a_missing_directory(start, create):
    machine = start(OnDisk, machine_class=create)
    machine.stop()
    shutil.rmtree(machine.directory)

    machine.start()

    assert machine.last_applied() == LogId.ZERO


def test_a_failed_start_closes_the_engine(start):
    machine = start(OnDisk)
    machine.storage_engine.write({STATE: b"damaged"})
    machine.stop()
    calls_of(machine)

    with pytest.raises(CorruptionError):
        machine.start()

    assert calls_of(machine) == ["open", "close"]


@pytest.mark.parametrize("engine", [OnDisk, InMemory])
async def test_only_a_running_machine_flushes_and_writes_snapshots(start, tmp_path, engine):
    machine = start(engine)
    calls_of(machine)
    machine.flush()
    assert calls_of(machine) == ["flush"]

    machine.stop()

    with pytest.raises(NotRunningError):
        machine.flush()
    with pytest.raises(NotRunningError):
        await machine.generate_snapshot_data(tmp_path, LogId.ZERO)


# Destroying


def test_only_a_stopped_machine_destroys_its_state(start):
    machine = start(OnServer)
    with pytest.raises(DEngineError, match="the state is in use"):
        machine.destroy_state()
    assert "destroy" not in calls_of(machine)

    machine.stop()
    machine.destroy_state()

    assert calls_of(machine) == ["close", "destroy"]


def test_a_subclass_keeps_its_own_way_to_destroy_the_state(start):
    class Own(KeyValueStateMachine):
        def destroy_state(self):
            return "its own"

    assert start(OnServer, machine_class=Own).destroy_state() == "its own"
    assert not hasattr(start(OnDisk, "other"), "destroy_state")


@pytest.mark.parametrize("is_copy", [False, True])
async def test_the_reset_of_a_copy_leaves_the_data_of_the_original(start, tmp_path, is_copy):
    create_identity(tmp_path / "original")
    shutil.copytree(tmp_path / "original", tmp_path / "copy")
    machine = start(OnServer, "copy" if is_copy else "original")

    await machine.reset()

    assert ("destroy" in calls_of(machine)) == (not is_copy)


# Writing snapshots


async def test_the_checksum_of_a_snapshot_is_handed_over_once(start, tmp_path):
    machine = start(OnDisk)
    await snapshot_of(machine, tmp_path / "snapshot")

    assert take_hashed(machine).checksum == checksum_of(tmp_path / "snapshot")
    assert take_hashed(machine) is None
    assert take_hashed(object()) is None


async def test_a_machine_that_stops_meanwhile_writes_no_snapshot(start, tmp_path):
    machine = start(MemoryEngine)
    await put(machine, b"key")
    complete_rows = machine._complete_rows

    def stop_and_list(view):
        blocks = [*complete_rows(view)]
        machine.stop()
        return blocks

    machine._complete_rows = stop_and_list

    with pytest.raises(SnapshotError, match="stopped; no snapshot was written"):
        await snapshot_of(machine, tmp_path / "snapshot")


@pytest.mark.parametrize(
    ("end", "expected"), [("damage", CorruptionError), ("stop", SnapshotError)]
)
async def test_a_snapshot_waits_for_the_background_check(
    start, tmp_path, monkeypatch, end, expected
):
    def check():
        """Go on for two polls, of which the first has to give way to the event loop."""
        damage = CorruptionError("a row is missing")
        if end == "stop":
            loop.call_soon(machine.stop)
        else:
            loop.call_soon(setattr, machine._storage.store, "damage", damage)
        yield from (True, True, False)

    machine = start(OnDisk)
    loop = asyncio.get_running_loop()
    polls = check()
    monkeypatch.setattr(Storage, "is_scrubbing", property(lambda _: next(polls)))
    monkeypatch.setattr("dengine_sm.storage._machine._SCRUB_POLL_S", 0)
    (tmp_path / "snapshot").mkdir()

    with pytest.raises(expected):
        await machine.generate_snapshot_data(tmp_path / "snapshot", LogId.ZERO)

    assert (damage_in(machine) is not None) == (end == "damage")


# Installing snapshots


@pytest.mark.parametrize("engine", [OnDisk, InMemory])
@pytest.mark.parametrize("has_rows", [False, True])
async def test_an_install_ends_with_the_log_id_and_a_flush(start, snapshot, engine, has_rows):
    machine = start(engine)
    if has_rows:
        await put(machine, b"old")

    await machine.apply_snapshot_from_file(*snapshot)

    assert calls_of(machine)[-2:] == ["write the log id", "flush"]
    await put(machine, b"later")
    assert machine.last_applied().index == 3
    assert machine.len() == 3


async def test_a_subclass_whose_reset_keeps_the_engine_open_gets_the_snapshot(start, snapshot):
    class Deleting(KeyValueStateMachine):
        async def reset(self):
            self._storage.store.write({STATE: None})

    machine = start(OnDisk, machine_class=Deleting)
    await machine.apply_chunk([Entry(1, 1, 0, 0, b"")])

    await machine.apply_snapshot_from_file(*snapshot)
    await put(machine, b"later")

    assert machine.last_applied().index == 3
    assert machine.len() == 3


@pytest.mark.parametrize("engine", [OnDisk, InMemory])
async def test_a_stop_during_the_verification_prevents_the_replacement(start, snapshot, engine):
    class Stopping(KeyValueStateMachine):
        def _pass_snapshot_rows(self, *arguments):
            super()._pass_snapshot_rows(*arguments)
            self.stop()

        async def reset(self):
            self.start()

    machine = start(engine, machine_class=Stopping)
    await put(machine, b"old")
    calls_of(machine)

    with pytest.raises(NotRunningError):
        await machine.apply_snapshot_from_file(*snapshot)

    assert "write the log id" not in calls_of(machine)


async def test_a_replacement_ends_the_failure_of_a_machine_in_memory(start, snapshot):
    def fail(_):
        raise OSError("odd")

    machine = start(InMemory)
    await put(machine, b"old")
    machine.storage_engine.write = fail
    with pytest.raises(StorageError):
        await put(machine, b"failed")
    del machine.storage_engine.write

    await machine.apply_snapshot_from_file(*snapshot)
    await put(machine, b"later")

    assert machine.len() == 3
