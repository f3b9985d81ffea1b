"""A node stops while its log has not returned from the append of an applied command."""

import asyncio
from contextlib import suppress

from support.nodes import node_on

from dengine_sm.kv import Put, encode_command
from dengine_sm.node._internal import core_of


async def test_a_node_stops_although_an_append_swallows_the_cancellation(tmp_path, monkeypatch):
    async with node_on(tmp_path, "file") as node:
        log = core_of(node).log
        append = log.append

        async def lingering(batch):
            await append(batch)
            with suppress(asyncio.CancelledError):  # as `asyncio.wait_for` of Python 3.11 can
                await asyncio.Event().wait()

        monkeypatch.setattr(log, "append", lingering)
        await node.propose(encode_command(Put(b"key", b"value")))

        async with asyncio.timeout(20):
            await node.stop()

        assert not node.status().running
