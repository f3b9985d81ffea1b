"""The snapshots of an upgrade reach the other hosts soon after a fault has ended."""

import asyncio

import pytest
from simulation.cluster import scenario
from simulation.journal import DearerLines, DearerUncomparedLines, Lines, UncomparedLines

from dengine_sm import CommitLogError
from dengine_sm.log._records import Activity, Duty
from dengine_sm.log._snapshot_manifest import _unpack

both_kinds = pytest.mark.parametrize(
    ("old_machine", "new_machine"), [(Lines, DearerLines), (UncomparedLines, DearerUncomparedLines)]
)


async def add_line(host):
    await host.call(lambda node: node.propose(b"1"))


async def refuse_upload(chunks):
    raise CommitLogError("the upload is refused")


@both_kinds
@scenario
async def test_a_failed_upload_of_the_upgrades_snapshot_is_repeated_once(
    cluster, old_machine, new_machine
):
    first, second = await cluster.start(old_machine, 2)
    await add_line(first)
    for host in first, second:
        host.kill()
        host.machine = new_machine

    first.store.write_blob = refuse_upload
    await first.start()
    await asyncio.sleep(2)
    assert cluster.servers.published_index == 0
    del first.store.write_blob

    await asyncio.wait_for(second.start(), 40)

    published = cluster.servers.manifest
    await add_line(second)
    await asyncio.sleep(90)
    assert cluster.servers.manifest == published


@both_kinds
@scenario
async def test_repeated_uploads_fill_no_disk_and_purge_no_history(
    cluster, old_machine, new_machine
):
    def published_formats():
        return [one.metadata.format for one in _unpack(cluster.servers.manifest[0])]

    [host] = await cluster.start(old_machine, 1)
    for _ in range(3):
        await add_line(host)
        await host.stop()
        await host.start()
    await host.stop()
    assert published_formats() == ["lines/1"] * 3

    host.machine = new_machine
    host.store.write_blob = refuse_upload
    await host.start()
    for _ in range(15):
        await add_line(host)
        await asyncio.sleep(10)
    assert len(host.service.node._core.manager.snapshots.list()) == 2

    del host.store.write_blob
    await asyncio.sleep(40)
    assert published_formats() == ["lines/2", *["lines/1"] * 3]


@scenario
async def test_an_old_host_awaits_no_checksum_of_a_snapshot_that_a_newer_one_has_replaced(cluster):
    [old] = await cluster.start(Lines, 1)
    await add_line(old)

    with old.cut_off():
        await asyncio.sleep(8)
        # The second of these hosts begins at the first one's snapshot, after the old host's mark.
        await cluster.start(DearerLines, 2)
    await asyncio.sleep(10)

    assert "it needs the upgrade" in str(old.service.failure)


async def kill_during_its_turn(host):
    """Kill a host whose last duty record says that it is taking a snapshot."""
    saves = Duty(host.machine.snapshot_format, Activity.SAVES)
    await host.call(lambda node: node._core.snapshotter.turns.log.tell_duty(saves))
    host.kill()


@scenario
async def test_a_restarted_host_gives_up_the_turn_of_its_killed_process(cluster):
    first, second = await cluster.start(UncomparedLines, 2)
    await add_line(first)
    first.kill()
    await kill_during_its_turn(second)
    first.machine = second.machine = DearerUncomparedLines

    first.store.write_blob = refuse_upload
    await first.start()
    del first.store.write_blob

    # The second host waits for the first one's snapshot, which must not wait for it in turn.
    await asyncio.wait_for(second.start(), 40)
