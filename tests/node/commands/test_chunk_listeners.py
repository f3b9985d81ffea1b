"""The parts that mirror a node's state get every applied entry once, and in order."""

from __future__ import annotations

import pytest
from support.counter import InMemory
from support.shared_nodes import Cluster
from support.virtual_time import VirtualStore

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
