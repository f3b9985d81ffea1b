"""A built-in machine that has rows replaces them when it installs a snapshot."""

import asyncio
import shutil
import tarfile
import threading
from contextlib import ExitStack, closing, suppress
from itertools import count
from pathlib import Path

import attrs
import pytest
from releases.data.raffle import NewRaffle
from support.applications import Inventory, application_of, node_of
from support.nodes import ENGINES, JournalEngine, source_of

from dengine_sm import Entry, LogId, SnapshotMetadata
from dengine_sm.application import Application
from dengine_sm.errors import (
    ConfigError,
    DEngineError,
    NotRunningError,
    SnapshotError,
    StorageError,
)
from dengine_sm.kv import KeyValueStateMachine, MemoryEngine, Put, encode_command
from dengine_sm.plugins._loader.source import snapshot_into
from dengine_sm.snapshots import checksum_of, describe
from dengine_sm.storage import _machine, _replacement, _rows, _snapshot_file
from dengine_sm.storage._snapshot_file import SNAPSHOT_FILE

OLD = {b"both": b"old", b"old": b"old"}
NEW = {b"both": b"new", **{b"new/%d" % number: b"new" for number in range(6)}}
OLD_ID, NEW_ID = LogId(1, len(OLD)), LogId(1, len(NEW))
CREATE = {name: source_of(name).create for name in ENGINES}


class Killed(BaseException):
    """Ends a call as a kill would, past every handler of errors."""


async def put(machine, pairs):
    indexes = count(machine.last_applied().index + 1)
    commands = [encode_command(Put(*pair)) for pair in pairs.items()]
    await machine.apply_chunk([Entry(next(indexes), 1, 0, 0, data) for data in commands])


def state_of(machine):
    return dict(machine.scan_prefix(b"").entries), machine.last_applied()


async def checksum_in(directory, machine):
    directory.mkdir()
    return (await snapshot_into(directory, machine)).checksum


@pytest.fixture
def start():
    def started(machine):
        machine.start()
        stack.callback(machine.stop)
        return machine

    with ExitStack() as stack:
        yield started


@pytest.fixture
async def snapshot(tmp_path, start, monkeypatch):
    """Return the metadata and the directory of a snapshot of `NEW`, in several blocks."""
    monkeypatch.setattr(_rows, "_BLOCK_ROWS", 3)
    source = start(KeyValueStateMachine(tmp_path, MemoryEngine(tmp_path)))
    await put(source, NEW)
    (directory := tmp_path / "snapshot").mkdir()
    return await snapshot_into(directory, source), directory


@pytest.fixture
def filled(tmp_path, start):
    async def machine_with_old_rows(create):
        (tmp_path / "state").mkdir()
        machine = start(create(tmp_path / "state"))
        await put(machine, OLD)
        return machine

    return machine_with_old_rows


@pytest.fixture
def after_each_block(monkeypatch):
    """Return a function that sets a callback, which gets the number of the pass over the file."""

    def call(callback):
        def install_rows(path, write, *others):
            number = next(passes)
            _snapshot_file.install_rows(path, lambda rows: (write(rows), callback(number)), *others)

        passes = count(1)
        monkeypatch.setattr(_machine, "install_rows", install_rows)

    return call


def fail_in_pass(failing):
    def fail(number):
        if number == failing:
            raise OSError("the disk has failed")

    return fail


@pytest.mark.parametrize("backend", CREATE)
async def test_keys_are_replaced(backend, filled, snapshot, tmp_path):
    machine = await filled(CREATE[backend])

    await machine.apply_snapshot_from_file(*snapshot)

    assert (state_of(machine), machine.len()) == ((NEW, NEW_ID), len(NEW))
    assert await checksum_in(tmp_path / "again", machine) == snapshot[0].checksum

    await put(machine, {b"later": b""})
    if backend != "file":
        machine.stop()
        machine.start()
    assert state_of(machine)[0] == NEW | {b"later": b""}


@pytest.mark.parametrize("backend", ENGINES)
async def test_a_machine_class_goes_back_to_its_snapshot(backend, tmp_path):
    async with node_of(Inventory, tmp_path / "data", backend=backend) as node:
        machine = application_of(node)
        await node.execute(Inventory.add, "chair", 1)
        (directory := tmp_path / "snapshot").mkdir()
        metadata = await snapshot_into(directory, machine)
        await node.execute(Inventory.add, "chair", 1)
        await node.execute(Inventory.add, "table", 1)

        await machine.apply_snapshot_from_file(metadata, directory)

        assert dict(machine.machine.stock) == {"chair": 1}
        assert machine.last_applied() == metadata.last_included
        assert await checksum_in(tmp_path / "again", machine) == metadata.checksum


@pytest.mark.parametrize("engine", [MemoryEngine, JournalEngine])
async def test_a_snapshot_of_the_earlier_format_replaces_a_state(engine, tmp_path, start):
    with tarfile.open(Path(__file__).parents[1] / "releases/data/6286cdb.tar.xz") as archive:
        members = [one for one in archive if "machine-stopped/data/snapshots/" in one.name]
        archive.extractall(tmp_path, members, filter="data")
    first, second = sorted((tmp_path / "machine-stopped/data/snapshots").iterdir())
    used, fresh = (
        start(Application(NewRaffle, path, engine(path))) for path in map(tmp_path.joinpath, "ab")
    )
    await used.apply_snapshot_from_file(describe(second).metadata, second)

    for machine in (used, fresh):
        await machine.apply_snapshot_from_file(describe(first).metadata, first)

    assert await checksum_in(tmp_path / "c", used) == await checksum_in(tmp_path / "d", fresh)


def flip_a_value(metadata, file):
    file.write_bytes(file.read_bytes().replace(b"new/5", b"new/6"))
    return metadata


def cut_and_sum_again(metadata, file):
    file.write_bytes(file.read_bytes()[:-1])
    return attrs.evolve(metadata, checksum=checksum_of(file.parent))


def append_no_rows_and_sum_again(metadata, file):
    file.write_bytes(file.read_bytes() + b"\0\0\0\1\x80")
    return attrs.evolve(metadata, checksum=checksum_of(file.parent))


DAMAGES = {
    "value": flip_a_value,
    "framing": cut_and_sum_again,
    "block": append_no_rows_and_sum_again,
    "file": lambda metadata, file: file.unlink() or metadata,
    "directory": lambda metadata, file: shutil.rmtree(file.parent) or metadata,
    "log id": lambda metadata, _: SnapshotMetadata(LogId(1, 99), metadata.checksum),
    "format": lambda metadata, _: attrs.evolve(metadata, format="machine Inventory/2"),
}


@pytest.mark.parametrize("backend", ["file", "sqlite"])
@pytest.mark.parametrize("damage", DAMAGES)
async def test_a_damaged_snapshot_changes_nothing(backend, damage, filled, snapshot):
    machine = await filled(CREATE[backend])
    metadata, directory = snapshot
    metadata = DAMAGES[damage](metadata, directory / SNAPSHOT_FILE)

    with pytest.raises(SnapshotError):
        await machine.apply_snapshot_from_file(metadata, directory)

    assert state_of(machine) == (OLD, OLD_ID)


async def test_a_key_that_the_engine_cannot_store_changes_nothing(filled, snapshot):
    class ShortKeys(JournalEngine):
        max_key_bytes = len(b"both")

    machine = await filled(lambda path: KeyValueStateMachine(path, ShortKeys(path)))

    with pytest.raises(ConfigError, match="stores keys of at most"):
        await machine.apply_snapshot_from_file(*snapshot)

    assert state_of(machine) == (OLD, OLD_ID)


@pytest.mark.parametrize("backend", CREATE)
async def test_no_read_shows_a_part_of_a_state(backend, filled, snapshot, after_each_block):
    def outcome(read):
        with suppress(NotRunningError):
            return read()
        return "raises"

    machine = await filled(CREATE[backend])
    store = machine._storage.store
    reads = lambda: machine.get(b"both"), machine.len, lambda: state_of(machine)
    seen = {1: [], 2: []}
    seen_by_begun_read = set()

    def read(number):
        seen[number].append([*map(outcome, reads)])
        seen_by_begun_read.add(outcome(lambda: store.get(b"old") is not None))

    after_each_block(read)
    await machine.apply_snapshot_from_file(*snapshot)

    assert seen[1] == [[b"old", len(OLD), (OLD, OLD_ID)]] * len(seen[1])
    assert seen[2] == [["raises"] * 3] * len(seen[1])
    assert seen_by_begun_read - {"raises"} == {True}


@pytest.mark.parametrize("backend", CREATE)
async def test_a_partly_installed_state_is_replaced(backend, filled, snapshot, tmp_path):
    machine = await filled(CREATE[backend])
    (other := tmp_path / "other").mkdir()
    metadata = await snapshot_into(other, machine)
    await machine.reset()
    with pytest.raises(SnapshotError):
        await machine.apply_snapshot_from_file(attrs.evolve(metadata, last_included=NEW_ID), other)
    assert (machine.last_applied(), machine.get(b"old")) == (LogId.ZERO, b"old")

    await machine.apply_snapshot_from_file(*snapshot)

    assert state_of(machine) == (NEW, NEW_ID)


@pytest.mark.parametrize("backend", CREATE)
async def test_an_empty_machine_reads_the_snapshot_once(
    backend, filled, snapshot, after_each_block, monkeypatch
):
    machine, passes = await filled(CREATE[backend]), set()
    await machine.reset()
    after_each_block(passes.add)
    monkeypatch.delattr(_replacement, "PublishedSnapshot")
    monkeypatch.setattr(machine, "reset", None)

    await machine.apply_snapshot_from_file(*snapshot)

    assert (passes, state_of(machine)) == ({1}, (NEW, NEW_ID))


@pytest.mark.parametrize("backend", CREATE)
async def test_a_failed_install_claims_no_state(backend, filled, snapshot, after_each_block):
    machine = await filled(CREATE[backend])
    after_each_block(fail_in_pass(2))

    with pytest.raises(StorageError, match="the disk has failed"):
        await machine.apply_snapshot_from_file(*snapshot)

    if backend == "file":
        assert state_of(machine) == (OLD, OLD_ID)
        return
    assert not machine.is_running()
    with suppress(StorageError):
        machine.start()
        assert machine.last_applied() == LogId.ZERO


@pytest.mark.parametrize("backend", ["file", "sqlite"])
@pytest.mark.parametrize(("moment", "expected"), [(1, (OLD, OLD_ID)), (2, (NEW, NEW_ID))])
async def test_a_cancelled_call_leaves_a_whole_state(
    backend, moment, expected, filled, snapshot, after_each_block
):
    def cancel(number):
        if number == moment and not is_cancelled.is_set():
            loop.call_soon_threadsafe(lambda: (installing.cancel(), is_cancelled.set()))
            is_cancelled.wait()

    machine = await filled(CREATE[backend])
    loop, is_cancelled = asyncio.get_running_loop(), threading.Event()
    after_each_block(cancel)
    installing = asyncio.create_task(machine.apply_snapshot_from_file(*snapshot))

    with pytest.raises(asyncio.CancelledError):
        await installing

    assert state_of(machine) == expected


@pytest.mark.parametrize("backend", ["file", "sqlite"])
@pytest.mark.parametrize("moment", [1, 2])
async def test_a_stop_during_the_call_lasts(backend, moment, filled, snapshot, after_each_block):
    def stop(number):
        if number == moment and stopping.ident is None:
            stopping.start()

    machine = await filled(CREATE[backend])
    stopping = threading.Thread(target=machine.stop)
    after_each_block(stop)

    with suppress(NotRunningError):
        await machine.apply_snapshot_from_file(*snapshot)
    stopping.join()

    assert not machine.is_running()


@pytest.mark.parametrize("backend", ENGINES)
async def test_a_snapshot_in_the_machines_directory_stays(backend, filled, snapshot):
    machine = await filled(CREATE[backend])
    metadata, directory = snapshot
    inside = shutil.copytree(directory, machine.directory / "snapshots" / "1")

    await machine.apply_snapshot_from_file(metadata, inside)

    assert state_of(machine) == (NEW, NEW_ID)
    assert checksum_of(inside) == metadata.checksum


async def test_a_snapshot_among_the_engines_files_is_refused(filled, snapshot):
    machine = await filled(CREATE["sqlite"])
    metadata, directory = snapshot
    shutil.copy(directory / SNAPSHOT_FILE, machine.directory)

    with pytest.raises(SnapshotError, match="the machine's own directory"):
        await machine.apply_snapshot_from_file(metadata, machine.directory)

    assert state_of(machine) == (OLD, OLD_ID)


@pytest.mark.parametrize("backend", sorted({*ENGINES} - {"file"}))
async def test_a_reset_deletes_no_file_that_a_start_would_open(
    backend, filled, tmp_path, monkeypatch
):
    def delete_one_file(directory):
        max(filter(Path.is_file, directory.iterdir()), key=lambda one: one.stat().st_size).unlink()
        raise Killed

    machine = await filled(CREATE[backend])
    with monkeypatch.context() as patch, pytest.raises((Killed, DEngineError)):
        patch.setattr(shutil, "rmtree", delete_one_file)
        await machine.reset()

    machine.start()
    assert state_of(machine) == ({}, LogId.ZERO)
    await machine.reset()
    assert not [*tmp_path.rglob(".*")]


class OnServer(JournalEngine):
    """Keeps its rows outside its directory, and destroys them one by one."""

    has_checksums = True
    is_killed = False

    def __init__(self, directory):
        super().__init__(directory.parent)

    def destroy_state(self):
        self.open()
        with closing(self):
            for key in sorted(self.places, reverse=True):
                self.write({key: None})
                if self.is_killed:
                    raise Killed


async def test_rows_outside_the_directory_are_destroyed(filled, snapshot):
    machine = await filled(lambda path: KeyValueStateMachine(path, OnServer(path)))

    await machine.apply_snapshot_from_file(*snapshot)

    assert state_of(machine) == (NEW, NEW_ID)


async def test_a_half_destroyed_state_reports_that_it_is_empty(filled):
    machine = await filled(lambda path: KeyValueStateMachine(path, OnServer(path)))
    machine.storage_engine.is_killed = True
    with pytest.raises(DEngineError):
        await machine.reset()

    machine.start()

    assert machine.last_applied() == LogId.ZERO


async def test_a_subclass_starts_on_the_whole_new_state(filled, snapshot):
    class Counting(KeyValueStateMachine):
        def start(self):
            super().start()
            lengths.append(self.len())

    lengths = []
    machine = await filled(lambda path: Counting(path, JournalEngine(path)))

    await machine.apply_snapshot_from_file(*snapshot)

    assert lengths == [0, len(NEW)]


async def test_an_async_subclass_stays_on_its_event_loop(filled, snapshot):
    class Async(KeyValueStateMachine):
        async def start(self):
            super().start()
            loops.append(asyncio.get_running_loop())

    loops = []
    stored = await filled(lambda path: KeyValueStateMachine(path, JournalEngine(path)))
    stored.stop()
    machine = Async(stored.directory, JournalEngine(stored.directory))
    await machine.start()

    await machine.apply_snapshot_from_file(*snapshot)

    assert (loops, machine.len()) == ([asyncio.get_running_loop()] * 2, len(NEW))
    machine.stop()


async def test_a_subclass_keeps_its_own_private_names(filled, snapshot):
    class Own(KeyValueStateMachine):
        _load = _verify = _fill = _replace = _has_rows = _overwrite = None

        def start(self):
            super().start()
            self._applied = self._incoming = self._replacing = 0

    machine = await filled(lambda path: Own(path, JournalEngine(path)))

    await machine.apply_snapshot_from_file(*snapshot)

    assert machine.len() == len(NEW)
