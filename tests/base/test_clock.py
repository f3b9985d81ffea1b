"""Times to live follow elapsed time: no wall clock, restart or crowd changes that."""

from __future__ import annotations

import asyncio
from itertools import pairwise
from pathlib import Path

import pytest
from support.nodes import node_on, source_of
from support.polling import until_result

from dengine_sm._base.system.clock import ManualClock
from dengine_sm.contract import Entry
from dengine_sm.kv import Put, encode_command
from dengine_sm.kv._state import USER
from dengine_sm.node import Node

YEAR_MS = 365 * 24 * 3600 * 1000


async def put(node: Node, key: bytes, ttl_s: float | None = None) -> int:
    """Write a key, and return the index of its entry."""
    ttl_ms = None if ttl_s is None else round(ttl_s * 1000)
    result = await node.propose(encode_command(Put(key, b"1", ttl_ms)))
    assert result.succeeded
    return result.index


@pytest.mark.parametrize("jump_ms", [YEAR_MS, -YEAR_MS])
async def test_a_wall_clock_that_jumps_expires_and_keeps_nothing(
    tmp_path: Path, jump_ms: int
) -> None:
    clock = ManualClock()
    async with node_on(tmp_path, clock=clock) as node:
        await put(node, b"before", 60)
        clock.set_wall(clock.wall_ms() + jump_ms)
        await put(node, b"after", 60)
        clock.advance(59)
        await node.tick()
        assert await node.count() == 2
        clock.set_wall(clock.wall_ms() - jump_ms)
        await put(node, b"back", 60)
        clock.advance(2)
        await node.tick()
        assert (await node.scan()).entries == ((b"back", b"1"),)


@pytest.mark.slow
async def test_restarts_neither_expire_early_nor_keep_for_ever(tmp_path: Path) -> None:
    """The boot clock of each life begins anew, as after a reboot."""
    async with node_on(tmp_path, clock=ManualClock()) as node:
        await put(node, b"key", 100)
    for life in range(10):
        clock = ManualClock()
        clock.advance(life * 1_000_000)
        clock.set_wall(ManualClock().wall_ms() + life * 9900)
        async with node_on(tmp_path, clock=clock) as node:
            assert await node.read(b"key") == b"1", life
            clock.advance(9.9)
    async with node_on(tmp_path, clock=clock) as node:
        clock.advance(2)
        await node.tick()
        assert await node.read(b"key") is None


async def test_an_idle_node_expires_by_itself(tmp_path: Path) -> None:
    async with node_on(tmp_path) as node, asyncio.timeout(30):
        await put(node, b"long", 1000)
        last = await put(node, b"short", 0.05)
        await until_result(lambda: node.read(b"short"), lambda value: value is None)
        assert await node.read(b"long") == b"1"
        assert last < node.status().last_applied.index < last + 10


async def test_a_crowd_that_is_due_at_once_holds_up_no_entry(tmp_path: Path) -> None:
    """Reads and commands treat all as absent at once; each entry removes a few."""
    machine = source_of("file").create(tmp_path)
    machine.start()
    commands = [encode_command(Put(b"%d" % number, b"1", 1000)) for number in range(1000)]
    await machine.apply_chunk([Entry(at, 1, 0, 0, data) for at, data in enumerate(commands, 1)])

    def stored_keys() -> int:
        return sum(1 for _ in machine._engine.view().scan(USER, None))

    rows = [stored_keys()]

    for index in range(1001, 1031):
        await machine.apply_chunk([Entry(index, 1, 1000, 1000, b"")])
        rows.append(stored_keys())
        assert machine.is_empty() and machine.get(b"999") is None
        assert machine.scan_prefix(b"").entries == ()

    removed = [before - after for before, after in pairwise(rows)]
    assert 0 < max(removed) < 200
    assert rows[-1] == 0
