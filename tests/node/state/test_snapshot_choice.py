"""From which snapshot a rebuild begins, when it is refused, and which snapshots a host keeps."""

import errno
import os
import shutil

import attrs
import pytest
from node.watched_wallets import host as host
from node.watched_wallets import manager_of as manager_of
from node.watched_wallets import quick_node, source_of, watched
from support.nodes import node_on, put
from support.wallets import Wallet, crash, node_of, total

from dengine_sm import LogId, SimpleStateMachine, SnapshotError, Survives
from dengine_sm.errors import (
    CommitLogError,
    ConfigError,
    DataLossError,
    SnapshotCorruptionError,
    StorageError,
    StorageFormatError,
    UpgradeRequiredError,
)
from dengine_sm.files import identity_of
from dengine_sm.log._version_entries import Change
from dengine_sm.node._internal import core_of
from dengine_sm.node._state.rebuild import (
    begin_state,
    changes_after,
    fetch_snapshot,
    trim_snapshots,
    versions_of,
)
from dengine_sm.snapshots import SnapshotStore

in_virtual_time = pytest.mark.usefixtures("virtual_time")


def in_memory(version=1, **members):
    return watched(version, Survives.NOTHING, **members)


def failing_to_load(error, version=1, **members):
    def load(self, path):
        raise error

    return in_memory(version, load=load, **members)


async def write_snapshots(node, count):
    for _ in range(count):
        await node.propose(b"1")
        await node.take_snapshot()


async def fill(path, count):
    """Leave a snapshot after each command. From the second on, the log is purged."""
    async with quick_node(in_memory(), path) as node:
        await write_snapshots(node, count)


def snapshots_in(path):
    return SnapshotStore(path / "snapshots").list()


def indexes_in(path):
    return [snapshot.metadata.last_included.index for snapshot in snapshots_in(path)]


def damage(snapshot):
    """Change a snapshot so that only its checksum shows it."""
    file = snapshot.directory / "state"
    file.write_text(file.read_text().replace("[[1,", "[[9,"))


# The embedded log


async def test_a_damaged_snapshot_gives_way_to_the_one_before(tmp_path, manager_of):
    await fill(tmp_path, 2)
    damage(snapshots_in(tmp_path)[0])
    machine = in_memory(destroy_state=lambda _: None)
    manager = await manager_of(source_of(machine, destroys=True))

    await manager.open()

    state = manager.target()
    assert state.machine.state[1:] == [1, [[1, "wallet/1"]]]
    assert machine.running == [state.machine]
    assert identity_of(state.directory) is not None


async def test_a_log_that_no_sound_snapshot_reaches_is_refused(tmp_path, manager_of):
    await fill(tmp_path, 2)
    for snapshot in snapshots_in(tmp_path):
        damage(snapshot)
    machine = in_memory()
    manager = await manager_of(machine)

    with pytest.raises(DataLossError, match=r"begins at index 2.*changed. 'dengine-sm recover'"):
        await manager.open()

    assert machine.running == []


async def test_a_snapshot_of_an_unlisted_version_is_named_but_not_loaded(tmp_path, manager_of):
    await fill(tmp_path, 2)
    manager = await manager_of(in_memory(2, readable_formats=[]))

    with pytest.raises(StorageFormatError, match="'wallet/1', which 'wallet/2' does not list"):
        await manager.open()


async def test_a_simple_machine_is_told_to_list_the_version_that_fills_a_gap(tmp_path):
    class Unlisting(SimpleStateMachine):
        snapshot_format = "wallet/2"

        def apply(self, command):
            return b""

        def query(self, query):
            return b""

        def save(self, path):
            path.write_bytes(b"empty")

        def load(self, path):
            pass

    await fill(tmp_path, 2)

    with pytest.raises(StorageFormatError, match="'wallet/1', which 'wallet/2' does not list"):
        await node_of(Unlisting, tmp_path).start()


async def test_the_snapshot_of_another_machine_is_refused(tmp_path, manager_of):
    await fill(tmp_path, 1)
    manager = await manager_of(in_memory(snapshot_format="purse/1"))
    manager.directory.expect("", "")

    with pytest.raises(ConfigError, match="holds the data of 'wallet'"):
        await manager.open()


async def test_the_log_of_another_machine_is_not_replayed(tmp_path, manager_of):
    manager = await manager_of(in_memory(snapshot_format="purse/1"))
    manager.directory.expect("", "wallet/1")

    with pytest.raises(ConfigError, match="holds the data of 'wallet'"):
        await manager.open()


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EMFILE])
async def test_a_lack_of_room_or_descriptors_is_no_reason_to_replay(tmp_path, manager_of, number):
    await fill(tmp_path, 1)
    machine = failing_to_load(OSError(number, os.strerror(number)))
    manager = await manager_of(machine)

    with pytest.raises((OSError, StorageError), match=os.strerror(number)):
        await manager.open()

    assert machine.running == []


@pytest.mark.parametrize("error", [KeyError("currency"), SnapshotError("unknown layout")])
async def test_an_accepted_failure_is_remembered_until_the_next_rebuild(
    tmp_path, manager_of, error
):
    await fill(tmp_path, 1)
    machine = failing_to_load(error)
    manager = await manager_of(machine)
    manager.accepted_until = 1

    await manager.open()

    versions = manager.custom.versions
    assert (manager.applied, versions.passed_over) == (LogId.ZERO, 1)

    machine.load = Wallet.load
    await manager.supersede("a test")

    assert (manager.applied.index, versions.passed_over) == (1, 0)


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("error", [KeyError("a"), SnapshotError("a"), SnapshotCorruptionError("a")])
async def test_a_sound_snapshot_has_to_load(tmp_path, manager_of, error, version):
    await fill(tmp_path, 1)
    manager = await manager_of(failing_to_load(error, version))

    with pytest.raises(StorageFormatError, match="sound snapshot at log index 1,") as raised:
        await manager.open()

    assert raised.value.__cause__ is error


async def test_without_versions_only_a_reported_failure_skips_a_snapshot(tmp_path, manager_of):
    await fill(tmp_path, 1)
    manager = await manager_of(in_memory())
    places = manager.directory, manager.snapshots

    machine, _, _ = await begin_state(source_of(failing_to_load(SnapshotError("a"))), *places)

    assert machine.last_applied() == LogId.ZERO
    with pytest.raises(KeyError):
        await begin_state(source_of(failing_to_load(KeyError("a"))), *places)


@pytest.mark.parametrize(
    ("backend", "format", "expected"),
    [("wallet", "", ""), ("other", "", "wallet/2"), ("other", "wallet/1", "wallet/1")],
)
async def test_an_empty_format_is_a_version_only_for_its_own_backend(
    manager_of, backend, format, expected
):
    manager = await manager_of(in_memory(2))
    manager.directory.expect(backend, format)

    assert versions_of(manager.source, manager.directory).current == expected


async def test_a_local_log_is_searched_for_the_version_entries_after_an_index(tmp_path):
    async with quick_node(in_memory(), tmp_path) as node:
        await node.propose(b"1")

    async with quick_node(in_memory(2), tmp_path) as node:
        await node.propose(b"1")
        found = [await changes_after(core_of(node).log, index) for index in range(4)]

    ahead = {1: Change("wallet/1", "wallet/2")}
    assert found == [ahead, ahead, {}, {}]


async def test_a_whole_replay_begins_with_the_first_version_of_the_log(tmp_path, manager_of):
    for version in 1, 2:
        async with quick_node(watched(version), tmp_path) as node:
            await node.propose(b"1")
    shutil.rmtree(tmp_path / "snapshots")
    manager = await manager_of(in_memory(2))

    await manager.open()

    assert manager.custom.versions.current == "wallet/1"


async def test_a_version_that_was_raised_without_an_entry_counts_from_the_snapshot_on(
    tmp_path, manager_of
):
    await fill(tmp_path, 1)
    manager = await manager_of(in_memory(2))
    manager.directory.expect("wallet", "wallet/2")  # as release 0.4.0 has left it

    await manager.open()

    assert manager.custom.versions.current == "wallet/2"


async def test_a_snapshot_tells_the_version_of_the_entries_after_it(tmp_path, manager_of):
    async with quick_node(in_memory(2), tmp_path) as node:
        await write_snapshots(node, 1)
    manager = await manager_of(in_memory(2))
    manager.directory.expect("wallet", "wallet/1")

    await manager.open()

    assert manager.custom.versions.current == "wallet/2"


async def test_a_custom_machine_does_not_load_the_rows_of_its_namesake(tmp_path, manager_of):
    async with node_on(tmp_path, "memory") as node:
        await put(node, 0, 1)
        await node.take_snapshot()
    manager = await manager_of(in_memory(snapshot_format="kv/3", has_key_value_commands=False))

    with pytest.raises(ConfigError, match="holds the data of the built-in format"):
        await manager.open()


# A shared log


def parts_of(node):
    core = core_of(node)
    return core.log, core.directory, core.manager.snapshots


@in_virtual_time
async def test_a_damaged_local_snapshot_is_downloaded_again(host, tmp_path):
    node = await host("a", in_memory())
    await write_snapshots(node, 1)
    await crash(node)
    damage(snapshots_in(tmp_path / "a")[0])

    restarted = await host("a", in_memory())

    assert await total(restarted) == 1
    snapshots_in(tmp_path / "a")[0].verify()


@in_virtual_time
async def test_a_fetch_without_a_newer_snapshot_changes_nothing(host, tmp_path):
    node = await host("a", in_memory())
    await write_snapshots(node, 2)
    before = {path: path.stat().st_ino for path in (tmp_path / "a" / "snapshots").iterdir()}

    await fetch_snapshot(*parts_of(node), core_of(node).source)

    assert {path: path.stat().st_ino for path in (tmp_path / "a" / "snapshots").iterdir()} == before


@in_virtual_time
async def test_a_snapshot_of_a_later_version_is_not_stored(host, tmp_path):
    node = await host("a", in_memory(2))
    await write_snapshots(node, 1)
    log, directory, _ = parts_of(node)
    store = SnapshotStore(tmp_path / "snapshots")

    with pytest.raises(UpgradeRequiredError):
        await fetch_snapshot(log, directory, store, source_of(in_memory(1)))

    assert store.list() == []


@in_virtual_time
async def test_a_download_trims_the_local_snapshots_before_and_after_it(host, tmp_path):
    async def download(newer_than, target):
        before_download.extend(indexes_in(tmp_path))
        return await real_download(newer_than, target)

    node = await host("a", in_memory())
    for _ in range(3):
        await write_snapshots(node, 1)
        shutil.copytree(tmp_path / "a" / "snapshots", tmp_path / "snapshots", dirs_exist_ok=True)
    await write_snapshots(node, 1)
    log, directory, _ = parts_of(node)
    before_download = []
    real_download = log.fetch_snapshot
    log.fetch_snapshot = download

    await fetch_snapshot(
        log, directory, SnapshotStore(tmp_path / "snapshots"), core_of(node).source
    )

    assert before_download == [3, 2]
    assert indexes_in(tmp_path) == [4, 3]


def add_snapshots(node, term, indexes):
    """Copy the node's newest snapshot to other log ids."""
    store = core_of(node).manager.snapshots
    model = store.list()[0]
    for index in indexes:
        directory = store.new_directory("taken")
        shutil.copy(model.directory / "state", directory)
        store.publish(directory, attrs.evolve(model.metadata, last_included=LogId(term, index)))


@in_virtual_time
async def test_snapshots_are_kept_until_the_log_is_known_to_have_the_newest(host, tmp_path):
    node = await host("a", in_memory())
    await write_snapshots(node, 1)
    add_snapshots(node, node.last_applied.term, [2, 3])

    await trim_snapshots(*parts_of(node), published_index=2)
    assert indexes_in(tmp_path / "a") == [3, 2, 1]

    await trim_snapshots(*parts_of(node), published_index=3)
    assert indexes_in(tmp_path / "a") == [3, 2]


@in_virtual_time
async def test_the_snapshots_of_another_log_are_neither_trimmed_nor_loaded(host, tmp_path):
    node = await host("a", in_memory())
    await write_snapshots(node, 1)
    add_snapshots(node, node.last_applied.term + 1, [2, 3])

    await trim_snapshots(*parts_of(node), published_index=3)
    with pytest.raises(CommitLogError, match="is not from"):
        await fetch_snapshot(*parts_of(node), core_of(node).source)

    assert indexes_in(tmp_path / "a") == [3, 2, 1]
