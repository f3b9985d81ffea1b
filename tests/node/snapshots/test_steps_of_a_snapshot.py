"""What a node checks before it publishes a snapshot, and when it reuses the newest one."""

import asyncio
import errno
import json
import shutil

import pytest
from node.scripted_snapshots import add_snapshots, snapshots_of, stored
from node.scripted_snapshots import script as script
from node.snapshotting_nodes import start as start
from support.polling import until_async
from support.wallets import total, wallet

from dengine_sm import SnapshotError, StorageError, Survives
from dengine_sm.errors import CorruptionError, SnapshotCorruptionError
from dengine_sm.node._internal import core_of, machine_of

pytestmark = pytest.mark.usefixtures("virtual_time")


async def test_a_cancelled_caller_ends_the_snapshot_and_stays_cancelled(start, script, tmp_path):
    node = await start("a", script.machine(), is_shared=False)
    await node.propose(b"1")
    taking = await script.held("a", node.take_snapshot())

    taking.cancel()

    with pytest.raises(asyncio.CancelledError):
        await taking
    assert script.writing == set()
    assert [*tmp_path.glob("a/snapshots/*")] == []


async def test_a_machine_stops_writing_if_its_snapshot_is_cancelled_at_once(start, script):
    node = await start("a", script.machine(), is_shared=False)
    await node.propose(b"1")
    script.hold("a")
    taking = asyncio.create_task(node.take_snapshot())
    loop = asyncio.get_running_loop()
    machine_of(node).len = lambda: loop.call_soon_threadsafe(taking.cancel)

    with pytest.raises(asyncio.CancelledError):
        await taking

    assert script.saves == ["a"]
    assert script.writing == set()


async def test_only_the_work_after_the_state_was_pinned_is_left_to_replay(start, script):
    node = await start("a", script.machine(), is_shared=False)
    core = core_of(node)
    await node.propose(b"1")
    core.progress.work_s += 2
    taking = await script.held("a", node.take_snapshot())
    core.progress.work_s += 1

    script.release("a")
    await taking

    assert core.snapshotter.replay_s == pytest.approx(1)


async def test_a_built_in_machine_pins_its_state_while_no_chunk_can_be_applied(start):
    async def note_and_generate(*arguments):
        is_locked.append(core_of(node).manager.applying.locked())
        return await generate(*arguments)

    node = await start("a", "file", is_shared=False)
    generate = machine_of(node).generate_snapshot_data
    machine_of(node).generate_snapshot_data = note_and_generate
    is_locked = []

    await add_snapshots(node, command=b"")

    assert is_locked == [True]


async def test_a_snapshot_leaves_no_scratch_directory(start, tmp_path):
    node = await start("a", wallet(1), is_shared=False)

    await add_snapshots(node)

    assert [*tmp_path.glob("a/snapshots/*")] == [snapshots_of(node)[0].directory]


# Reuse


async def test_an_unchanged_state_is_saved_again_only_if_its_snapshot_is_damaged(start, script):
    node = await start("a", script.machine(), is_shared=False)
    await add_snapshots(node)

    await node.take_snapshot()
    assert script.saves == ["a"]

    (snapshots_of(node)[0].directory / "state").write_text("damaged")
    await node.take_snapshot()
    assert script.saves == ["a", "a"]
    snapshots_of(node)[0].verify()


@pytest.mark.parametrize(("is_interim", "expected"), [(False, [3, 2]), (True, [3, 1])])
async def test_an_interim_snapshot_becomes_history_if_a_regular_one_reuses_it(
    start, is_interim, expected
):
    node = await start("a", wallet(1), is_shared=False)
    snapshotter = core_of(node).snapshotter
    await add_snapshots(node)
    await node.propose(b"1")
    await snapshotter.take_here(is_interim=True)

    await snapshotter.take_here(is_interim=is_interim)
    await add_snapshots(node)

    assert stored(node) == expected


async def test_an_interim_snapshot_begins_no_new_file_of_the_log(start, tmp_path):
    node = await start("a", wallet(1), is_shared=False)
    await node.propose(b"1")

    await core_of(node).snapshotter.take_here(is_interim=True)

    assert len([*tmp_path.glob("a/log/*.log")]) == 1


# A server that goes back


@pytest.fixture
async def node_on_server(start, script):
    """Return a node whose machine counts as on a server, with a snapshot at the first entry."""
    machine = script.machine(survives=Survives.KILL, destroy_state=lambda _: None)
    node = await start("a", machine, is_shared=False)
    await add_snapshots(node)
    await node.propose(b"2")
    await node.propose(b"4")
    return node


def go_back(node):
    """Put the state back to that of the newest snapshot."""
    machine_of(node).store(json.loads((snapshots_of(node)[0].directory / "state").read_text()))


async def require_rebuild(node, machine):
    await until_async(lambda: core_of(node).manager.machine is not machine)
    assert await total(node) == 7
    assert stored(node) == [1]


async def test_a_state_that_has_gone_back_is_rebuilt_and_not_saved(node_on_server, script):
    machine = machine_of(node_on_server)
    go_back(node_on_server)

    with pytest.raises(CorruptionError):
        await node_on_server.take_snapshot()

    assert script.saves == ["a"]
    await require_rebuild(node_on_server, machine)


async def test_a_snapshot_is_discarded_if_the_state_goes_back_meanwhile(node_on_server, script):
    machine = machine_of(node_on_server)
    taking = await script.held("a", node_on_server.take_snapshot())
    go_back(node_on_server)
    script.release("a")

    with pytest.raises(CorruptionError):
        await taking

    await require_rebuild(node_on_server, machine)


async def test_the_snapshot_of_a_state_on_a_server_is_reused(node_on_server, script):
    await node_on_server.take_snapshot()
    await node_on_server.take_snapshot()

    assert script.saves == ["a", "a"]


# The disk


def replace_by_a_copy(directory):
    moved = directory.rename(directory.with_name("moved"))
    shutil.copytree(moved, directory)


async def test_no_snapshot_is_begun_in_a_replaced_directory(start, script, tmp_path):
    node = await start("a", script.machine(), is_shared=False)
    await node.propose(b"1")
    replace_by_a_copy(tmp_path / "a")

    with pytest.raises(StorageError, match="was deleted, moved or replaced"):
        await node.take_snapshot()

    assert script.saves == []


async def test_no_snapshot_is_published_in_a_replaced_directory(start, script, tmp_path):
    node = await start("a", script.machine(), is_shared=False)
    await node.propose(b"1")
    taking = await script.held("a", node.take_snapshot())
    replace_by_a_copy(tmp_path / "a")
    script.release("a")

    with pytest.raises(StorageError, match="was deleted, moved or replaced"):
        await taking

    assert stored(node) == []


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EIO])
async def test_only_a_full_disk_is_reported_with_the_room_needed(start, script, tmp_path, number):
    node = await start("a", script.machine(), is_shared=False)
    await node.propose(b"1")
    script.failures["a"] = OSError(number, "the disk refuses")

    with pytest.raises(StorageError, match="cannot write the snapshot") as raised:
        await node.take_snapshot()

    assert ("the snapshot needs more than" in str(raised.value)) == (number == errno.ENOSPC)
    assert [*tmp_path.glob("a/snapshots/*")] == []


async def test_a_wrong_checksum_is_blamed_on_an_instance_until_it_has_given_a_right_one(
    start, tmp_path
):
    async def with_wrong_checksum(directory, last_included):
        await type(machine).generate_snapshot_data(machine, directory, last_included)
        return bytes(32)

    machine = wallet(1)(tmp_path / "state")
    node = await start("a", machine, is_shared=False)
    machine.generate_snapshot_data = with_wrong_checksum
    with pytest.raises(SnapshotCorruptionError, match="breaks the contract: SNAP-1"):
        await add_snapshots(node)

    del machine.generate_snapshot_data
    await add_snapshots(node)

    machine.generate_snapshot_data = with_wrong_checksum
    with pytest.raises(SnapshotError) as raised:
        await add_snapshots(node)
    assert "breaks the contract" not in str(raised.value)
    assert stored(node) == [2]
