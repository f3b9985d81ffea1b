"""Snapshots during faults of the log."""

import asyncio

import pytest
from simulation.cluster import scenario
from simulation.keys import send

from dengine_sm import CommitLogError
from dengine_sm.kv import Put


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
