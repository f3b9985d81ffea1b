"""A node of a shared log does not wait for what will never come."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import pytest
from support.applications import builder
from support.polling import until_async
from support.shared_nodes import FOR_EVER_S, PUT, node_of
from support.tickets import Tickets
from support.virtual_time import VirtualStore

from dengine_sm._base.system.clock import LogClock, SystemClock
from dengine_sm.log.shared import SharedLog

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_time")]


class Lingering(VirtualStore):
    """Lists a node during its restart, however long that takes."""

    async def members(self):
        return [one for one, _ in self.servers.members.values()]


async def test_a_snapshot_is_published_while_the_other_node_writes_an_earlier_one(tmp_path):
    async with (
        node_of(tmp_path, "a", VirtualStore) as node,
        node_of(tmp_path, "b", VirtualStore) as busy,
    ):
        await node.propose(PUT)

        async with busy._core.snapshotter._writing, asyncio.timeout(60):
            await node.take_snapshot()

        assert (await node._core.log.store.read_manifest())[0]


async def test_a_snapshot_is_published_when_an_application_joins_after_the_mark(tmp_path):
    def application(name):
        store = Lingering(tmp_path / "log.db")
        log = SharedLog(tmp_path / name / "log", store, timeout_s=FOR_EVER_S)
        return builder(Tickets, tmp_path / name).commit_log(log).build()

    async with application("a") as node, asyncio.timeout(60):
        async with application("b"):
            pass
        taking = asyncio.create_task(node.take_snapshot())
        marks = node._core.log._follower.decoder.marks
        await until_async(lambda: any(mark.told for mark in marks.values()))

        async with application("b"):
            await taking

        assert (await node._core.log.store.read_manifest())[0]


async def test_a_snapshot_is_published_when_the_other_node_restarts_past_the_mark(tmp_path):
    other = SharedLog(tmp_path / "b", VirtualStore(tmp_path / "log.db"))

    async with node_of(tmp_path, "a", Lingering) as node, asyncio.timeout(60):
        await other.open(LogClock(SystemClock()), is_new=True)
        await node.propose(PUT)
        taking = asyncio.create_task(node.take_snapshot())
        marks = node._core.log._follower.decoder.marks
        await until_async(lambda: any(mark.told for mark in marks.values()))
        for _ in range(2):
            await node.propose(PUT)

        async with aclosing(other.follow(node._core.log.last_log_id.index)) as following:
            await anext(following)
            await taking

        await other.close()
        assert (await node._core.log.store.read_manifest())[0]


async def test_a_read_that_hangs_is_cancelled(tmp_path):
    hangs, is_cancelled = [], asyncio.Event()

    class Hanging(VirtualStore):
        async def read(self, after):
            if hangs and hangs.pop():
                try:
                    await asyncio.Event().wait()
                finally:
                    is_cancelled.set()
            return await super().read(after)

    async with node_of(tmp_path, "a", Hanging, timeout_s=2) as node, asyncio.timeout(60):
        hangs.append(True)
        await is_cancelled.wait()

        assert (await node.propose(PUT)).succeeded
