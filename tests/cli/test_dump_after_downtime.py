"""The dump of a stopped directory has the TTLs that remain after its downtime."""

import asyncio
import json
import time

from support.cli import cli
from support.nodes import node_on

from dengine_sm import ManualClock
from dengine_sm.kv import Put, encode_command

HOUR_MS = 3_600_000


def test_a_load_would_not_prolong_a_key(tmp_path):
    async def fill():
        clock = ManualClock(time.time_ns() // 10**6 - 2 * HOUR_MS)
        async with node_on(tmp_path, clock=clock) as node:
            await node.propose(encode_command(Put(b"key", b"", 24 * HOUR_MS)))

    asyncio.run(fill())

    line = json.loads(cli("dump", "--target", tmp_path).stdout)
    assert 21 * HOUR_MS < line["ttl_ms"] <= 22 * HOUR_MS
