"""What a node does at a shared log's snapshot mark, and what the callers who wait for it get."""

import asyncio

import pytest
from node.scripted_snapshots import add_snapshots, stored
from node.scripted_snapshots import script as script
from node.snapshotting_nodes import published, settled
from node.snapshotting_nodes import start as start
from support.polling import until_async
from support.wallets import crash, total

from dengine_sm import CommitLogError, NotRunningError, SnapshotError
from dengine_sm.config import HistorySection
from dengine_sm.node._internal import core_of

pytestmark = pytest.mark.usefixtures("virtual_time")


async def mark_of(node, index):
    """Wait until a node has read the snapshot mark at a log index, and return what it knows."""
    marks = core_of(node).log._follower.decoder.marks
    return await until_async(lambda: marks.get(index))


def refuse_uploads(node):
    async def write_blob(_):
        raise CommitLogError("the upload is refused", is_lasting=True)

    core_of(node).log.store.write_blob = write_blob


def allow_uploads(node):
    del core_of(node).log.store.write_blob


# Taking


async def test_a_snapshot_ends_at_its_mark_and_commands_go_on_while_it_is_written(start, script):
    node = await start("a", script.machine())
    await node.propose(b"1")
    log = core_of(node).log
    script.hold("a")

    async with core_of(node).manager.applying:
        await log.request_snapshot()
        proposing = asyncio.create_task(node.propose(b"2"))
        await asyncio.sleep(0.1)  # so that the command waits right behind the mark
    await proposing
    script.release("a")
    await settled(node, 1)

    assert stored(node) == [1]
    assert await published(node) == [1]


async def test_a_caller_waits_for_the_snapshot_under_way_before_it_appends_a_mark(start, script):
    node = await start("a", script.machine())
    await node.propose(b"1")
    first = await script.held("a", node.take_snapshot())
    await node.propose(b"2")

    second = asyncio.create_task(node.take_snapshot())
    await asyncio.sleep(0.1)
    assert 2 not in core_of(node).log._follower.decoder.marks
    script.release("a")

    assert (await first).last_included.index == 1
    assert (await second).last_included.index == 2


async def test_a_caller_whose_mark_is_skipped_appends_another(start, script):
    node = await start("a", script.machine())
    await node.propose(b"1")
    taking = asyncio.create_task(node.take_snapshot())
    await asyncio.sleep(0)

    async with core_of(node).manager.snapshotting:
        mark = await mark_of(node, 1)
        await until_async(lambda: mark.is_skipped)

    assert (await taking).last_included.index == 1


async def test_a_caller_whose_mark_a_rebuild_has_passed_appends_another(start, script):
    node = await start("a", script.machine())
    await node.propose(b"1")
    core = core_of(node)
    core.applier.skips_marks = True
    taking = asyncio.create_task(node.take_snapshot())
    mark = await mark_of(node, 1)
    await until_async(lambda: mark.is_skipped)
    core.applier.skips_marks = False

    core.snapshotter.repeat_requests()

    assert (await taking).last_included.index == 1


async def test_all_hosts_take_a_snapshot_that_a_caller_has_asked_for(start, script):
    machine = script.machine()
    nodes = [await start(name, machine) for name in "ab"]

    await add_snapshots(nodes[0])

    assert sorted(script.saves) == ["a", "b"]


async def test_a_temporary_node_takes_only_the_snapshots_that_it_asks_for(start, script):
    machine = script.machine()
    host = await start("host", machine)
    temporary = await start("temporary", machine, is_temporary=True)

    await add_snapshots(host)
    await temporary.propose(b"1")
    assert script.saves == ["host"]

    await temporary.take_snapshot()
    assert stored(temporary) == [2]


async def test_a_stopping_host_takes_its_snapshot_alone_and_keeps_the_history(start, script):
    machine = script.machine()
    staying = await start("staying", machine)
    await add_snapshots(staying, 2)
    leaving = await start("leaving", machine)
    await leaving.propose(b"1")
    script.saves.clear()

    await core_of(leaving).snapshotter.take_last()

    assert script.saves == ["leaving"]
    assert await published(staying) == [3, 2, 1]


# Skipping


async def test_a_busy_host_skips_a_mark_and_declines_it_once_it_is_idle(start, script):
    node = await start("a", script.machine())
    await node.propose(b"1")
    first = await script.held("a", node.take_snapshot())
    await node.propose(b"2")

    await core_of(node).log.request_snapshot()
    mark = await mark_of(node, 2)
    await node.propose(b"4")
    assert mark.is_skipped
    assert not mark.is_declined

    script.release("a")
    await first
    await until_async(lambda: mark.is_declined)
    assert stored(node) == [1]


async def test_a_failed_snapshot_is_reported_to_its_caller_and_to_the_other_hosts(
    start, script, caplog
):
    node = await start("a", script.machine())
    await node.propose(b"1")
    script.failures["a"] = SnapshotError("the disk is broken")

    with pytest.raises(SnapshotError, match="the disk is broken"):
        await node.take_snapshot()

    mark = await mark_of(node, 1)
    await until_async(lambda: mark.is_skipped and mark.is_declined)
    assert "the disk is broken" not in caplog.text


async def test_a_failure_at_a_mark_is_logged_if_no_caller_waits(start, script, caplog):
    node = await start("a", script.machine())
    await node.propose(b"1")
    await core_of(node).log.request_snapshot()
    await settled(node, 1)
    await node.propose(b"2")
    script.failures["a"] = SnapshotError("the disk is broken")

    await core_of(node).log.request_snapshot()

    await until_async(lambda: "the disk is broken" in caplog.text)
    assert caplog.text.count("no snapshot was taken at the mark") == 1


async def test_commands_go_on_after_a_snapshot_that_fails_before_it_begins(start, script, tmp_path):
    node = await start("a", script.machine())
    await node.propose(b"1")
    (tmp_path / "a/snapshots").rmdir()
    (tmp_path / "a/snapshots").touch()

    await core_of(node).log.request_snapshot()
    await node.propose(b"2")

    assert await total(node) == 3


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("obstacle", ["being rebuilt", "about to be rebuilt", "has version"])
async def test_no_snapshot_is_taken_of_a_state_that_is_not_to_be_kept(
    start, script, is_shared, obstacle
):
    node = await start("a", script.machine(), is_shared=is_shared)
    await node.propose(b"1")
    manager = core_of(node).manager
    if obstacle == "being rebuilt":
        await manager.rebuild("it is a test", until=10)
    elif obstacle == "about to be rebuilt":
        manager.overwritten = manager.machine
    else:
        manager.custom.versions.begin("wallet/0")

    with pytest.raises(SnapshotError, match=f"{obstacle}.*; no snapshot was taken"):
        await core_of(node).snapshotter.take()

    assert script.saves == []


# Stops


@pytest.mark.parametrize("is_shared", [False, True])
async def test_a_stop_ends_the_snapshot_under_way_and_fails_its_caller(
    start, script, tmp_path, caplog, is_shared
):
    node = await start("a", script.machine(), is_shared=is_shared)
    await node.propose(b"1")
    taking = await script.held("a", node.take_snapshot())

    await crash(node)

    assert script.writing == set()
    assert [*tmp_path.glob("a/snapshots/*")] == []
    with pytest.raises(NotRunningError, match="the node was stopped"):
        await taking
    assert "no snapshot was taken at the mark" not in caplog.text


async def test_a_stop_fails_the_caller_who_waits_for_a_mark(start, script):
    node = await start("a", script.machine())
    await node.propose(b"1")
    core_of(node).applier.skips_marks = True
    taking = asyncio.create_task(node.take_snapshot())
    await mark_of(node, 1)

    await crash(node)

    with pytest.raises(NotRunningError, match="the node was stopped"):
        await taking


# Uploads


async def test_failed_uploads_do_not_fill_the_disk(start, script):
    node = await start("a", script.machine())
    refuse_uploads(node)

    for _ in range(3):
        with pytest.raises(CommitLogError, match="the upload is refused"):
            await add_snapshots(node)

    assert stored(node) == [3, 2]


async def test_a_snapshot_that_was_not_uploaded_is_offered_again_without_a_new_save(start, script):
    node = await start("a", script.machine())
    await add_snapshots(node, 2)
    refuse_uploads(node)
    with pytest.raises(CommitLogError):
        await add_snapshots(node)
    allow_uploads(node)
    servers = core_of(node).log.store.servers
    trimmed_before = servers.trimmed

    await node.take_snapshot()

    assert len(script.saves) == 3
    assert servers.trimmed > trimmed_before
    assert await published(node) == [3, 2]


async def test_a_required_snapshot_stays_due_until_it_is_uploaded(start, script, caplog):
    node = await start("a", script.machine())
    await add_snapshots(node, 2)
    await node.propose(b"1")
    refuse_uploads(node)

    await core_of(node).snapshotter.require(3)
    assert await published(node) == [2, 1]
    assert "no snapshot was taken, the log is kept" in caplog.text
    allow_uploads(node)

    await until_async(lambda: core_of(node).snapshot_schedule.reason() is None)
    await settled(node, 3)
    assert await published(node) == [3, 2, 1]


async def test_a_required_snapshot_pushes_no_history_out(start, script):
    node = await start("a", script.machine())
    await add_snapshots(node, 2)
    await node.propose(b"1")

    await core_of(node).snapshotter.require(3)

    assert await published(node) == [3, 2, 1]


async def test_no_snapshot_is_required_where_there_is_one(start, script):
    node = await start("a", script.machine())
    await add_snapshots(node)
    await node.propose(b"1")

    await core_of(node).snapshotter.require(1)

    assert stored(node) == [1]
    assert core_of(node).snapshot_schedule.reason() is None


async def test_an_interim_snapshot_is_not_offered_even_at_a_mark(start, script):
    node = await start("a", script.machine(), history=HistorySection(max_age_s=3600))
    await add_snapshots(node)
    await node.propose(b"1")
    core = core_of(node)
    core.applier.skips_marks = True
    await core.log.request_snapshot()
    await mark_of(node, 2)

    for _ in range(2):
        await core.snapshotter.take_here(is_interim=True)

        assert await published(node) == [1]
        assert await core.snapshotter.index_for_all() == 1
