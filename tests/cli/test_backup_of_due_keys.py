"""The backup of a stopped store keeps its downtime, also if a key was about to expire."""

import asyncio
import time

from support.cli import cli
from support.nodes import node_on

from dengine_sm import ManualClock
from dengine_sm.kv import Put, encode_command

HOUR_MS = 3_600_000


def test_no_expired_key_returns_after_a_restore(tmp_path):
    async def fill():
        clock = ManualClock(time.time_ns() // 10**6 - 2 * HOUR_MS)
        async with node_on(tmp_path / "data", clock=clock) as node:
            for key, ttl_ms in (b"due", 1), (b"brief", HOUR_MS), (b"long", 24 * HOUR_MS):
                await node.propose(encode_command(Put(key, b"", ttl_ms)))

    asyncio.run(fill())
    cli("backup", tmp_path / "backup.tar", "--target", tmp_path / "data")
    cli("restore", tmp_path / "backup.tar", "--target", tmp_path / "restored")

    async def keys():
        async with node_on(tmp_path / "restored") as node:
            return [key for key, _ in (await node.scan()).entries]

    assert asyncio.run(keys()) == [b"long"]
