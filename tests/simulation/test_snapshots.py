"""Snapshots during faults of the log."""

import pytest
from simulation.cluster import scenario

from dengine_sm import CommitLogError


@scenario
async def test_a_snapshot_that_fails_in_an_outage_leaves_no_error_for_asyncio_to_log(cluster):
    [host] = await cluster.start("file", 1)

    with host.cut_off(), pytest.raises(CommitLogError):
        await host.call(lambda node: node.take_snapshot())
    await host.stop()

    [abandoned] = host.service.node._core.snapshotter._waiting_for_mark
    assert abandoned.cancelled()
