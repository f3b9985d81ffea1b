"""A host of a custom machine downloads another host's snapshot, in place of taking its own."""

from __future__ import annotations

import asyncio

import pytest
from support.polling import until_async
from support.virtual_time import VirtualStore
from support.wallets import node_of, total, wallet

from dengine_sm import Survives
from dengine_sm.config import SnapshotSection
from dengine_sm.log.shared import SharedLog
from dengine_sm.node._snapshots.snapshotter import Snapshotter
from dengine_sm.node._state import defragment
from dengine_sm.node._state.rebuild import begin_state

pytestmark = pytest.mark.usefixtures("virtual_time")

UNCOMPARED = wallet(1, Survives.KILL, has_reproducible_snapshots=False)


def host_in(directory, **sections):
    log = SharedLog(directory / "log", VirtualStore("log"))
    return node_of(UNCOMPARED, directory, log, **sections)


async def test_a_snapshot_that_is_due_during_a_defragmentation_blocks_neither(
    tmp_path, monkeypatch
):
    is_filling = asyncio.Event()
    may_fill = asyncio.Event()
    is_due = asyncio.Event()
    is_published = asyncio.Event()
    is_adopting = asyncio.Event()
    adopt_published = Snapshotter.adopt_published

    async def fill_slowly(*arguments):
        is_filling.set()
        await may_fill.wait()
        return await begin_state(*arguments)

    async def adopt_after_the_other_host(snapshotter):
        is_due.set()
        await is_published.wait()
        is_adopting.set()
        await adopt_published(snapshotter)

    monkeypatch.setattr(defragment, "begin_state", fill_slowly)
    monkeypatch.setattr(Snapshotter, "adopt_published", adopt_after_the_other_host)

    eager = SnapshotSection(min_log_bytes=2000)
    async with host_in(tmp_path / "a", snapshot=eager) as host, host_in(tmp_path / "b") as other:
        await host.propose(b"1")
        defragmenting = asyncio.create_task(host.defragment())
        await is_filling.wait()

        await other.propose_many([b"1".zfill(100)] * 200)
        await is_due.wait()
        await other._core.snapshotter.take(is_alone=True)
        is_published.set()
        await is_adopting.wait()
        may_fill.set()

        async with asyncio.timeout(60):
            await defragmenting
            await until_async(lambda: host._core.snapshotter.newest.index > 200)
        assert await total(host) == 201
