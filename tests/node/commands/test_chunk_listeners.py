"""The parts of a node that follow its applied entries learn of each one in time."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest
from support.applications import Inventory
from support.counter import InMemory
from support.shared_nodes import Cluster
from support.virtual_time import VirtualStore

from dengine_sm.entries import EntryBlock
from dengine_sm.log._envelopes import Envelope
from dengine_sm.log._version_entries import _PREFIX
from dengine_sm.node._state import chunks

pytestmark = pytest.mark.usefixtures("virtual_time")


@pytest.mark.parametrize(("part", "hook"), [("applier", "on_applied"), ("manager", "on_chunk")])
async def test_a_listener_gets_each_entry_before_its_caller_is_answered(tmp_path, part, hook):
    def listen(entries):
        heard.extend((command, callers[command].done()) for command in entries.payloads if command)

    heard = []
    callers = {}
    async with Cluster(tmp_path, VirtualStore) as cluster:
        node = await cluster.start(InMemory)
        setattr(getattr(node._core, part), hook, listen)

        for command in (b"a", b"b"):
            callers[command] = node.submit(command)
            await callers[command]

    assert heard == [(b"a", False), (b"b", False)]


async def test_a_wait_for_an_index_ends_when_its_entry_is_applied(tmp_path):
    async with Cluster(tmp_path, VirtualStore) as cluster:
        node = await cluster.start(InMemory)
        next_index = node.last_applied.index + 1
        waiting = asyncio.ensure_future(node._core.progress.wait_applied(next_index))
        await asyncio.sleep(0)

        await node.propose(b"a")

        await asyncio.wait_for(waiting, 0.1)


async def test_the_timers_wake_up_for_a_deadline_that_an_entry_has_set(tmp_path):
    async with Cluster(tmp_path, VirtualStore) as cluster:
        node = await cluster.start(Inventory)
        await node.execute(Inventory.add, "tea", 5)
        await node.execute(Inventory.reserve, "order", "tea", 2, timedelta(seconds=0.1))

        await asyncio.sleep(0.3)

        assert await node.query(Inventory.free, "tea") == 5


async def test_a_custom_machine_prepares_only_for_commands_as_their_callers_sent_them(tmp_path):
    prepared = []

    class Preparing(InMemory):
        def prepare(self, chunk):
            prepared.extend((entry.data, entry.format) for entry in chunk)

    async with Cluster(tmp_path, VirtualStore) as cluster:
        node = await cluster.start(Preparing)
        prepared.clear()

        for command in (b"plain", _PREFIX + b"stored in another form", Envelope.of(1, 1, b"a")):
            chunks.prepare(node._core.manager, EntryBlock(1, 1, [(0, 0)], [command]))

    assert prepared == [(b"plain", "counter/1")]
