"""Snapshots during faults of the log."""

import asyncio

import pytest
from simulation.cluster import scenario
from simulation.journal import Lines, UncomparedLines
from simulation.keys import send

from dengine_sm import CommitLogError
from dengine_sm.kv import Put
from dengine_sm.log.store import StoreUnavailableError


@scenario
async def test_a_snapshot_that_fails_in_an_outage_leaves_no_error_for_asyncio_to_log(cluster):
    [host] = await cluster.start("file", 1)

    with host.cut_off(), pytest.raises(CommitLogError):
        await host.call(lambda node: node.take_snapshot())
    await host.stop()

    [abandoned] = host.service.node._core.snapshotter._waiting_for_mark
    assert abandoned.cancelled()


@scenario
async def test_an_older_snapshot_whose_upload_begins_later_does_not_delete_a_newer_one(cluster):
    def delay_uploads(host, before_s, after_s):
        async def write_blob(chunks, real=host.store.write_blob):
            await asyncio.sleep(before_s)
            reference = await real(chunks)
            await asyncio.sleep(after_s)
            return reference

        host.store.write_blob = write_blob

    [first] = await cluster.start("file", 1)
    delay_uploads(first, 6, 0)
    await send(first, Put(b"key", b"old"))
    older = asyncio.create_task(first.call(lambda node: node.take_snapshot()))
    await asyncio.sleep(1)
    [second] = await cluster.start("file", 1)
    await asyncio.sleep(1)
    delay_uploads(second, 0, 6)
    await send(second, Put(b"key", b"new"))

    await asyncio.gather(older, second.call(lambda node: node.take_snapshot()))
    [empty] = await cluster.start("file", 1)

    assert await empty.call(lambda node: node.read(b"key")) == b"new"
    assert len(empty.service.node._core.shared._follower.published) == 2


@scenario
async def test_a_stop_during_a_snapshot_that_another_node_has_asked_for_is_no_warning(cluster):
    async def write_for_ever(*_):
        cluster.tell(stopping, "snapshot")
        await asyncio.Event().wait()

    asking, stopping = await cluster.start("file", 2)
    stopping.service.node._core.manager.machine.generate_snapshot_data = write_for_ever
    await send(asking, Put(b"key", b"value"))
    taking = asyncio.create_task(asking.call(lambda node: node.take_snapshot()))
    await cluster.next_moment(["snapshot"])

    await stopping.stop()
    await taking

    assert not [line for line in cluster._trace if "no snapshot was taken at the mark" in line]


async def purge(host):
    for _ in range(3):
        await send(host, Put(b"key", b"new"))
        await host.call(lambda node: node.take_snapshot())


@scenario
async def test_a_node_that_purges_overtake_keeps_two_snapshots_and_reports_one_of_them(cluster):
    ahead, lagging = await cluster.start("file", 2)
    await purge(ahead)
    await asyncio.sleep(1)
    core = lagging.service.node._core

    for _ in range(3):
        with lagging.cut_off():
            await purge(ahead)
        await asyncio.sleep(10)

        kept = core.manager.snapshots.list()
        assert len(kept) == 2
        assert kept[0].metadata.last_included == ahead.service.node.last_applied
        assert core.snapshotter.newest.snapshot in kept


@pytest.mark.parametrize("store", [{}, {"is_cut": True}, {"refusal": "a permission"}], ids=str)
@scenario
async def test_a_stop_during_the_download_of_a_snapshot_is_no_failure(cluster, store):
    ahead, lagging = await cluster.start("file", 2)
    with lagging.cut_off():
        await purge(ahead)
        lagging.store.distance_s = 0.2
    await cluster.next_moment(["download"])

    with lagging.trouble("downloads", **store):
        await lagging.stop()

    assert lagging.service.failure is None
    assert not lagging.service.node._core.directory._record.was_closed  # it may have been damaged
    await lagging.start()
    assert await lagging.call(lambda node: node.read(b"key")) == b"new"


@scenario
async def test_a_stop_just_after_a_node_has_noticed_a_purge_is_no_failure(cluster):
    async def read_manifest():
        cluster.tell(lagging, "manifest")
        raise StoreUnavailableError("unplugged", is_in_doubt=False)

    ahead, lagging = await cluster.start("file", 2)
    with lagging.cut_off():
        await purge(ahead)
        lagging.store.read_manifest = read_manifest
    await cluster.next_moment(["manifest"])

    await lagging.stop()

    assert lagging.service.failure is None


@scenario
async def test_a_snapshot_is_taken_although_its_mark_was_purged_unread(cluster):
    ahead, lagging = await cluster.start("file", 2)
    with lagging.trouble("cannot read", is_deaf=True):
        taking = asyncio.create_task(lagging.call(lambda node: node.take_snapshot()))
        await asyncio.sleep(1)
        with lagging.cut_off():
            await purge(ahead)

    taken = await asyncio.wait_for(taking, 10)

    assert taken.last_included == ahead.service.node.last_applied


@scenario
async def test_a_node_that_a_purge_has_overtaken_refuses_with_an_error_of_the_log(cluster):
    async def propose_in_session(node):
        await (await node.open_session()).propose(b"1")

    ahead, lagging = await cluster.start(Lines, 2)
    with lagging.trouble("cannot read", is_deaf=True):
        with lagging.cut_off():
            for _ in range(3):
                await ahead.call(lambda node: node.propose(b"1"))
                await ahead.call(lambda node: node.take_snapshot())

        for work in propose_in_session, lambda node: node.take_snapshot():
            with pytest.raises(CommitLogError, match="this node has to catch up"):
                await lagging.call(work)


@pytest.mark.slow
@scenario
async def test_a_load_that_stops_the_heartbeats_for_minutes_succeeds_the_second_time(cluster):
    async def pause_during_snapshots():
        with slow.paused():  # as in a `load` that holds the GIL
            await asyncio.sleep(90)
            for _ in range(4):
                await take_snapshot()

    async def take_snapshot():
        await writer.call(lambda node: node.propose(b"1"))
        await writer.call(lambda node: node.take_snapshot())

    async def read_blob(reference):
        downloads.append(reference)
        async for chunk in real_read_blob(reference):
            yield chunk
        await asyncio.sleep(0.5)

    writer, slow = await cluster.start(UncomparedLines, 2)
    slow.kill()
    slow.wipe()
    await take_snapshot()
    downloads = []
    real_read_blob = slow.store.read_blob
    slow.store.read_blob = read_blob

    starting = asyncio.create_task(slow.start())
    for count in 1, 2:
        async with asyncio.timeout(10):
            while len(downloads) < count:
                await asyncio.sleep(0.05)
        await asyncio.sleep(0.3)
        await pause_during_snapshots()
    await starting

    assert len(downloads) == 2
