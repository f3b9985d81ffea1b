"""What the schedule does between its polls, before a handover, and before a stop."""

import asyncio
import shutil

import pytest
from node.scripted_snapshots import add_snapshots, make_older, snapshots_of, stored
from node.scripted_snapshots import script as script
from node.snapshotting_nodes import FOR_EVER_S, published, settled
from node.snapshotting_nodes import start as start
from support.polling import until_async
from support.wallets import crash, wallet

from dengine_sm import SnapshotError
from dengine_sm.config import HistorySection, SnapshotSection
from dengine_sm.errors import CorruptionError
from dengine_sm.kv import Put, encode_command
from dengine_sm.node._internal import core_of, machine_of
from dengine_sm.node._snapshots.when_due import Reason

pytestmark = pytest.mark.usefixtures("virtual_time")

EAGER = SnapshotSection(min_log_bytes=2000)
LARGE_COMMAND = b"1".zfill(3000)
LARGE_PUT = encode_command(Put(b"key", bytes(3000)))
POLLS_S = 2.1
"""A time in which the schedule polls at least twice."""


def reason_of(node):
    return core_of(node).snapshot_schedule.reason()


async def work(node, seconds=FOR_EVER_S):
    """Commit a command, as if it had taken that long; return its index."""
    result = await node.propose(b"1")
    core_of(node).progress.work_s += seconds
    return result.index


# Polls


async def test_an_old_snapshot_is_replaced_only_if_entries_follow_it(start, tmp_path):
    node = await start("a", wallet(1), is_shared=False, history=HistorySection(max_age_s=40_000))
    await add_snapshots(node)
    await node.propose(b"1")
    assert reason_of(node) is None

    await node.take_snapshot()
    make_older(tmp_path / "a/snapshots", 20_000)
    assert reason_of(node) is None

    await node.propose(b"1")
    assert reason_of(node) is Reason.AGE


async def test_a_full_store_makes_a_snapshot_due(start):
    node = await start("a", wallet(1))
    await node.propose(b"1")
    assert reason_of(node) is None

    core_of(node).snapshotter.purger.space._stuck_at = []

    assert reason_of(node) is Reason.SPACE


async def test_a_failed_snapshot_is_logged_and_repeated_after_a_pause(start, script, caplog):
    node = await start("a", script.machine(), is_shared=False, snapshot=EAGER)
    script.failures["a"] = SnapshotError("the disk is broken")
    await node.propose(LARGE_COMMAND)
    await until_async(lambda: "the disk is broken" in caplog.text, interval_s=0.5)
    script.failures.clear()

    await asyncio.sleep(25)
    assert stored(node) == []

    await asyncio.sleep(10)
    assert stored(node) == [1]


async def test_no_snapshot_is_tried_during_a_rebuild(start, caplog):
    node = await start("a", wallet(1), is_shared=False, snapshot=EAGER)
    await node.propose(LARGE_COMMAND)
    await core_of(node).manager.rebuild("it is a test", until=10)

    await asyncio.sleep(POLLS_S)

    assert "no snapshot was taken" not in caplog.text


async def test_no_snapshot_is_queued_behind_the_one_under_way(start, script):
    node = await start("a", script.machine(), is_shared=False, snapshot=EAGER)
    await node.propose(LARGE_COMMAND)
    taking = await script.held("a", node.take_snapshot())
    await node.propose(b"1")

    await asyncio.sleep(POLLS_S)
    script.release("a")
    await taking
    await asyncio.sleep(POLLS_S)

    assert stored(node) == [1]


async def test_no_periodic_snapshot_is_begun_by_a_stopping_node(start):
    node = await start("a", wallet(1), is_shared=False, snapshot=EAGER)
    await node.propose(LARGE_COMMAND)
    core_of(node).progress.is_stopping = True

    await asyncio.sleep(POLLS_S)

    assert stored(node) == []


async def test_an_idle_node_notices_that_its_directory_was_replaced(start, tmp_path):
    node = await start("a", wallet(1), is_shared=False)

    shutil.copytree((tmp_path / "a").rename(tmp_path / "moved"), tmp_path / "a")
    await asyncio.sleep(POLLS_S)

    assert "was deleted, moved or replaced" in str(core_of(node).failure)


async def test_an_idle_node_rebuilds_a_state_in_which_damage_was_found(start):
    node = await start("a", "sqlite", is_shared=False)
    await node.propose(LARGE_PUT)
    machine = machine_of(node)

    machine._storage.store.damage = CorruptionError("a row is missing")

    await until_async(lambda: core_of(node).manager.machine is not machine, interval_s=0.5)
    assert await node.count() == 1


async def test_a_snapshot_that_was_damaged_during_a_stop_is_replaced(start):
    node = await start("a", "sqlite", is_shared=False)
    await add_snapshots(node, 2, LARGE_PUT)
    await node.stop()
    rows = snapshots_of(node)[0].directory / "rows.cbor"
    rows.write_bytes(rows.read_bytes()[::-1])

    await node.start()
    await asyncio.sleep(POLLS_S)

    snapshots_of(node)[0].verify()


async def test_a_deleted_snapshot_is_not_replaced_if_a_shared_log_has_it(start, script):
    node = await start("a", script.machine())
    await add_snapshots(node)
    shutil.rmtree(snapshots_of(node)[0].directory)

    await asyncio.sleep(POLLS_S)
    await node.stop()

    assert script.saves == ["a"]


# Slow replays


async def test_a_slow_replay_uploads_a_snapshot_once_in_five_minutes_and_keeps_history(start):
    node = await start("a", wallet(1))
    clock = core_of(node).clock
    await add_snapshots(node, 2)

    for passed_s, expected in (200, [2, 1]), (300, [4, 2, 1]):
        index = await work(node)
        clock.observe(0, clock.elapsed_ms() + passed_s * 1000)
        await settled(node, index)

        assert await published(node) == expected


async def test_a_snapshot_that_is_due_by_the_size_of_the_log_is_no_extra_one(start):
    node = await start("a", wallet(1), snapshot=SnapshotSection(min_log_bytes=20_000))
    await add_snapshots(node, 2)
    await node.propose_many([LARGE_COMMAND] * 7)

    await settled(node, 9)

    assert not core_of(node).log.is_mark_extra()
    assert await published(node) == [9, 2]


@pytest.mark.parametrize(
    ("work_s", "is_stopping", "expected"), [(0.5, False, [1]), (2, False, [2, 1]), (2, True, [1])]
)
async def test_a_handover_takes_an_interim_snapshot_if_the_replay_would_be_slow(
    start, work_s, is_stopping, expected
):
    node = await start("a", wallet(1), is_shared=False)
    core = core_of(node)
    await add_snapshots(node)
    await work(node, work_s)
    core.progress.is_stopping = is_stopping

    await core.snapshot_schedule.shorten_replay()

    assert stored(node) == expected
    assert await core.snapshotter.index_for_all() == 1


async def test_a_handover_waits_for_the_snapshot_under_way(start, script):
    node = await start("a", script.machine(), is_shared=False)
    await node.propose(b"1")
    taking = await script.held("a", node.take_snapshot())
    asyncio.get_running_loop().call_later(0.1, script.release, "a")

    await core_of(node).snapshot_schedule.shorten_replay()

    assert stored(node) == [1]
    await taking


async def test_a_bug_in_the_machine_does_not_prevent_a_handover(start, script, caplog):
    node = await start("a", script.machine(), is_shared=False)
    script.failures["a"] = ZeroDivisionError()
    await work(node, 2)

    await core_of(node).snapshot_schedule.shorten_replay()

    assert "no snapshot was taken, the log is kept" in caplog.text
    assert "raised ZeroDivisionError" in caplog.text


# Stops


@pytest.mark.parametrize(
    ("is_shared", "snapshot", "expected"),
    [(False, EAGER, [1]), (False, SnapshotSection(), []), (True, EAGER, [])],
)
async def test_a_brief_run_takes_the_snapshot_that_its_embedded_log_was_due_at_the_start(
    start, is_shared, snapshot, expected
):
    node = await start("a", "file", is_shared=is_shared)
    await node.propose(LARGE_PUT)
    await crash(node)

    node = await start("a", "file", is_shared=is_shared, snapshot=snapshot)
    await asyncio.sleep(0.1)
    await node.stop()

    assert stored(node) == expected


async def test_a_stop_takes_no_second_snapshot_if_the_overdue_one_is_under_way(start, script):
    node = await start("a", script.machine(), is_shared=False)
    await add_snapshots(node)
    shutil.rmtree(snapshots_of(node)[0].directory)
    taking = await script.held("a", node.take_snapshot())
    await node.propose(b"1")
    asyncio.get_running_loop().call_later(0.1, script.release, "a")

    await core_of(node).snapshot_schedule.take_overdue()

    await taking
    assert stored(node) == [1]
