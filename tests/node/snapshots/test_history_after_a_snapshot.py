"""Which snapshots and entries a node keeps after a snapshot, and what it saves before a purge."""

import asyncio
import math

import pytest
from node.scripted_snapshots import add_snapshots, make_older, noted_answers, snapshots_of, stored
from node.scripted_snapshots import script as script
from node.snapshotting_nodes import published
from node.snapshotting_nodes import start as start
from support.wallets import crash, node_of, total, wallet

from dengine_sm import Survives
from dengine_sm.config import HistorySection, SnapshotSection
from dengine_sm.log._records import Retention
from dengine_sm.log._space import Wanted
from dengine_sm.node._internal import core_of, machine_of
from dengine_sm.node._role import Role

pytestmark = pytest.mark.usefixtures("virtual_time")

HOUR = HistorySection(max_age_s=3600)
DAY = HistorySection(max_age_s=86_400)


def purger_of(node):
    return core_of(node).snapshotter.purger


def history_of(node):
    return stored(node), node.status().first_index


def is_trimmed(node):
    """Tell whether the servers of a shared log have deleted any record."""
    return core_of(node).log.store.servers.trimmed > 0


# Before a purge


async def test_the_machine_is_told_of_each_snapshot(start):
    node = await start("a", wallet(1), is_shared=False)

    for _ in range(2):
        await node.propose(b"1")
        metadata = await node.take_snapshot()

        assert machine_of(node).snapshot_metadata() == metadata


async def test_the_state_is_flushed_before_anything_is_deleted(start):
    async def flush_async(_):
        histories.append(history_of(node))

    node = await start("a", wallet(1, Survives.KILL), is_shared=False)
    await add_snapshots(node, 2)
    histories = []
    type(machine_of(node)).flush_async = flush_async

    await add_snapshots(node)

    assert histories == [([3, 2, 1], 2)]
    assert history_of(node) == ([3, 2], 3)


async def test_the_session_table_is_saved_so_that_a_crash_needs_no_rebuild(start):
    machine = wallet(1, Survives.KILL)
    node = await start("a", machine, is_shared=False)
    session = await node.open_session()
    for _ in range(3):
        await session.propose(b"1")
        await node.take_snapshot()
    state = machine_of(node).directory
    await crash(node)

    node = await start("a", machine, is_shared=False)

    assert machine_of(node).directory == state
    assert await total(node) == 3


@pytest.mark.parametrize("is_shared", [False, True])
async def test_the_checksums_of_purged_answers_are_erased(start, is_shared):
    node = await start("a", wallet(1), is_shared=is_shared)
    await add_snapshots(node, 2)
    await node.propose(b"1")
    assert noted_answers(node) == [2, 3]

    await node.take_snapshot()

    assert noted_answers(node) == [3]


# The embedded log


async def test_without_a_retention_two_snapshots_and_the_log_after_them_are_kept(start):
    node = await start("a", wallet(1), is_shared=False)

    for expected in ([1], 1), ([2, 1], 2), ([3, 2], 3):
        await add_snapshots(node)

        assert history_of(node) == expected


async def test_the_entries_that_the_backup_lacks_are_kept(start):
    node = await start("a", wallet(1), is_shared=False)
    purger_of(node).purgeable = lambda index: min(index, 1)

    await add_snapshots(node, 4)

    assert history_of(node) == ([4, 3], 2)


@pytest.mark.parametrize(
    ("max_bytes", "expected"),
    [
        (110_000, ([4, 3], 4)),
        (130_000, ([4, 3, 2], 3)),
        (190_000, ([4, 3, 2, 1], 2)),
        (210_000, ([4, 3, 2, 1], 1)),
    ],
)
async def test_a_limit_of_size_counts_snapshots_and_entries(start, script, max_bytes, expected):
    script.padding_bytes = 20_000
    machine = script.machine(accepts=lambda *_: False)
    node = await start("a", machine, is_shared=False, history=HistorySection(max_bytes=max_bytes))

    await add_snapshots(node, 4, bytes(30_000))

    assert history_of(node) == expected


async def test_a_limit_of_age_keeps_one_snapshot_that_is_older(start):
    node = await start("a", wallet(1), is_shared=False, history=HOUR)
    await add_snapshots(node, 3)
    assert history_of(node) == ([3, 2, 1], 1)
    for snapshot in snapshots_of(node)[1:]:
        make_older(snapshot.directory, 2 * HOUR.max_age_s)

    await add_snapshots(node)

    assert history_of(node) == ([4, 3, 2], 3)


async def test_a_requested_purge_ignores_the_retention_only_while_it_runs(start):
    node = await start("a", wallet(1), is_shared=False, history=HOUR)
    await add_snapshots(node, 2)

    with purger_of(node).least_history():
        await add_snapshots(node)
    assert history_of(node) == ([3, 2], 3)

    await add_snapshots(node)
    assert history_of(node) == ([4, 3, 2], 3)


async def test_a_changed_retention_is_polled_at_once_if_announced_and_otherwise_soon(tmp_path):
    settings = {"history": HOUR, "version": 1}
    role = Role(history=lambda: settings["history"], history_version=lambda: settings["version"])

    async with node_of(wallet(1), tmp_path, role=role) as node:
        purger = purger_of(node)
        assert purger.polled_history() == HOUR

        settings["history"] = DAY
        assert purger.polled_history() == HOUR
        settings["version"] = 2
        assert purger.polled_history() == DAY

        settings["history"] = HOUR
        await asyncio.sleep(11)
        assert purger.polled_history() == HOUR


# Stops


async def test_a_stop_leaves_a_small_log_whole_and_in_one_file(start, tmp_path):
    node = await start("a", wallet(1), is_shared=False)

    for _ in range(3):
        await node.propose(b"1")
        await node.stop()
        await node.start()

    assert history_of(node) == ([3, 2, 1], 1)
    assert len([*tmp_path.glob("a/log/*.log")]) == 1


@pytest.mark.parametrize("cause", ["retention", "size", "purged"])
async def test_any_other_stop_begins_a_new_file_of_the_log(start, tmp_path, cause):
    history = HOUR if cause == "retention" else HistorySection()
    node = await start("a", wallet(1), is_shared=False, history=history)
    if cause == "purged":
        await add_snapshots(node, 2)
    result = await node.propose(b"1")
    if cause == "size":
        purger_of(node).min_log_bytes = core_of(node).log.bytes_since(0)

    await node.stop()

    assert int(max(tmp_path.glob("a/log/*.log")).stem) == result.index + 1


@pytest.mark.parametrize(
    ("history", "is_extra", "size_bytes", "expected"),
    [
        (HistorySection(), False, 1, 2),
        (HistorySection(), True, 1, 16),
        (HistorySection(), True, 200, 5),
        (HistorySection(max_bytes=20), True, 1, 20),
    ],
)
async def test_an_extra_snapshot_keeps_what_fits_unless_there_is_a_retention(
    start, history, is_extra, size_bytes, expected
):
    snapshot = SnapshotSection(min_log_bytes=1000)
    node = await start("a", wallet(1), is_shared=False, history=history, snapshot=snapshot)
    starts = [(0, count * size_bytes) for count in range(1, 30)]

    assert purger_of(node).kept_count(starts, is_extra=is_extra) == expected


# Shared logs


async def test_a_shared_log_has_the_history_and_a_host_only_two_snapshots(start):
    node = await start("a", wallet(1), history=HOUR)

    await add_snapshots(node, 3)

    assert await published(node) == [3, 2, 1]
    assert not is_trimmed(node)
    assert stored(node) == [3, 2]


async def test_a_host_without_a_retention_keeps_that_of_the_log(start):
    node = await start("a", wallet(1))
    await core_of(node).log.store_retention(Retention(set_ns=1, max_age_s=HOUR.max_age_s))

    await add_snapshots(node, 3)

    assert await published(node) == [3, 2, 1]


async def test_a_temporary_node_deletes_history_only_for_a_requested_purge(start):
    await crash(await start("a", wallet(1)))
    node = await start("temporary", wallet(1), is_temporary=True)

    await add_snapshots(node, 3)
    assert await published(node) == [3, 2, 1]
    assert not is_trimmed(node)

    with purger_of(node).least_history():
        await add_snapshots(node)
    assert await published(node) == [4, 3]


async def test_an_interim_snapshot_deletes_nothing_from_a_shared_log(start):
    node = await start("a", wallet(1))
    history = HOUR
    purger_of(node).history = lambda: history
    await add_snapshots(node, 3)
    history = HistorySection()
    await node.propose(b"1")

    await core_of(node).snapshotter.take_here(is_interim=True)

    assert await published(node) == [3, 2, 1]


@pytest.mark.parametrize(
    ("min_log_bytes", "max_bytes", "expected"),
    [
        (70_000, math.inf, [5, 4, 3]),
        (1 << 30, 8 * 70_000, [5, 4, 3]),
        (1 << 30, math.inf, [5, 4, 3, 2, 1]),
    ],
)
async def test_extra_snapshots_stay_published_while_they_fit(
    start, script, min_log_bytes, max_bytes, expected
):
    script.padding_bytes = 10_000
    machine = script.machine(accepts=lambda *_: False)
    node = await start("a", machine, snapshot=SnapshotSection(min_log_bytes=min_log_bytes))
    core_of(node).log.store.max_bytes = max_bytes

    for _ in range(5):
        await core_of(node).snapshotter.announce_extra()
        await add_snapshots(node, command=bytes(10_000))

    assert await published(node) == expected
    assert is_trimmed(node) == (1 not in expected)


async def test_a_requested_purge_makes_no_exception_for_an_extra_snapshot(start):
    node = await start("a", wallet(1))
    await add_snapshots(node, 2)
    await core_of(node).snapshotter.announce_extra()

    with purger_of(node).least_history():
        await add_snapshots(node)

    assert await published(node) == [3, 2]


async def test_a_full_store_is_told_how_much_history_each_node_wants(start):
    host = await start("a", wallet(1), history=HOUR, snapshot=SnapshotSection(min_log_bytes=9000))
    temporary = await start("temporary", wallet(1), is_temporary=True)
    await add_snapshots(host)
    size_bytes = snapshots_of(host)[0].size_bytes

    assert purger_of(host).space.wanted(HistorySection()) == Wanted(HOUR, size_bytes, 9000)
    assert purger_of(host).space.wanted(DAY) == Wanted(DAY, size_bytes, 9000)
    assert purger_of(temporary).space.wanted(DAY) == Wanted(HistorySection(max_age_s=math.inf))

    for node in host, temporary:
        with purger_of(node).least_history():
            assert purger_of(node).space.wanted(DAY) == Wanted(HistorySection(), is_purge=True)
