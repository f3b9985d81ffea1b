"""When a host downloads a published snapshot, and what it knows and keeps afterwards."""

import asyncio
import shutil

import pytest
from node.scripted_snapshots import noted_answers, stored
from node.scripted_snapshots import script as script
from node.snapshotting_nodes import published, settled
from node.snapshotting_nodes import start as start
from support.polling import until_async

from dengine_sm.config import SnapshotSection
from dengine_sm.node._internal import core_of, machine_of

pytestmark = pytest.mark.usefixtures("virtual_time")


@pytest.fixture
async def hosts(start, script):
    machine = script.machine(has_reproducible_snapshots=False)
    return await start("taker", machine), await start("adopter", machine)


async def publish(taker, adopter):
    """Commit a command through `adopter`, and let only `taker` take a snapshot after it."""
    await adopter.propose(b"1")
    snapshot = await core_of(taker).snapshotter.take(is_alone=True)
    await core_of(adopter).progress.wait_applied(snapshot.metadata.last_included.index)
    return snapshot.metadata


async def test_an_adopted_snapshot_counts_as_one_of_the_host_itself(hosts, script):
    taker, adopter = hosts
    snapshotter = core_of(adopter).snapshotter

    for expected in [1], [2, 1], [3, 2]:
        metadata = await publish(taker, adopter)
        await snapshotter.adopt_published()

        assert stored(adopter) == expected
        assert snapshotter.newest.regular.metadata == metadata
        assert machine_of(adopter).snapshot_metadata() == metadata
        assert noted_answers(adopter) == expected[:1]

    assert script.saves == ["taker"] * 3


async def test_only_the_work_after_an_adopted_snapshot_is_left_to_replay(hosts):
    taker, adopter = hosts
    core = core_of(adopter)
    core.progress.work_s += 2
    await publish(taker, adopter)
    core.progress.work_s += 1

    await core.snapshotter.adopt_published()

    assert core.snapshotter.replay_s == pytest.approx(1)


async def test_a_snapshot_is_adopted_only_once(hosts):
    taker, adopter = hosts
    snapshotter = core_of(adopter).snapshotter
    await snapshotter.adopt_published()
    assert stored(adopter) == []
    await publish(taker, adopter)

    await snapshotter.adopt_published()
    await snapshotter.adopt_published()

    assert noted_answers(adopter) == [1]


async def test_a_snapshot_of_another_format_is_not_adopted(hosts):
    taker, adopter = hosts
    await publish(taker, adopter)
    machine_of(adopter).snapshot_format = "wallet/2"
    machine_of(adopter).readable_formats = ["wallet/1"]

    await core_of(adopter).snapshotter.adopt_published()

    assert stored(adopter) == []


async def test_nothing_is_adopted_while_a_new_state_is_filled(hosts):
    taker, adopter = hosts
    await publish(taker, adopter)

    async with core_of(adopter).manager.building:
        await core_of(adopter).snapshotter.adopt_published()

    assert stored(adopter) == []


async def test_downloads_that_displace_the_newest_snapshot_take_its_place(hosts, tmp_path):
    taker, adopter = hosts
    snapshotter = core_of(adopter).snapshotter
    await publish(taker, adopter)
    await snapshotter.adopt_published()
    for _ in range(2):
        metadata = await publish(taker, adopter)
    shutil.copytree(
        tmp_path / "taker/snapshots", tmp_path / "adopter/snapshots", dirs_exist_ok=True
    )

    await snapshotter.trim()

    assert stored(adopter) == [3, 2]
    assert snapshotter.newest.regular.metadata == metadata


@pytest.mark.parametrize("is_compared", [False, True])
async def test_a_periodic_snapshot_is_taken_by_all_hosts_only_if_they_compare_it(
    start, script, is_compared
):
    machine = script.machine(has_reproducible_snapshots=is_compared)
    eager = await start("eager", machine, snapshot=SnapshotSection(min_log_bytes=2000))
    other = await start("other", machine)

    await eager.propose(b"1".zfill(3000))
    await settled(eager, 1)
    if is_compared:  # either host may be the one that uploads
        await settled(other, 1)

    assert sorted(script.saves) == (["eager", "other"] if is_compared else ["eager"])
    assert await published(eager) == [1]


async def test_a_host_waits_for_its_turn_and_then_adopts_the_snapshot(start, script):
    machine = script.machine(has_reproducible_snapshots=False)
    snapshot = SnapshotSection(min_log_bytes=2000)
    nodes = [await start(name, machine, snapshot=snapshot) for name in "ab"]
    script.hold("a")
    script.hold("b")
    await nodes[0].propose(b"1".zfill(3000))
    duties = core_of(nodes[0]).log.duties
    await until_async(lambda: {duty.activity for duty in duties().values()} == {"saves"})
    await asyncio.sleep(0.5)

    script.release("a")
    script.release("b")
    await until_async(lambda: {duty.activity for duty in duties().values()} == {"serves"})

    assert len(script.saves) == 1
    assert [stored(node) for node in nodes] == [[1], [1]]
