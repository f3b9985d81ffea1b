"""The notes of downtime are leases, but no client sees them or loses a lease to them."""

import pytest
from support.cli import cli_async
from support.nodes import node_on

from dengine_sm import ManualClock
from dengine_sm.kv import GrantLease, Put, encode_command
from dengine_sm.kv._downtime import _FIRST_ID
from dengine_sm.server import NodeServer


@pytest.mark.parametrize("call", [["timetolive"], ["keep-alive", "--once"], ["revoke"]], ids=str)
async def test_a_client_finds_no_note(tmp_path, call):
    clock = ManualClock()
    async with node_on(tmp_path, clock=clock) as node, NodeServer(node) as server:
        await node.propose(encode_command(Put(b"key", b"", 10_000)))

        words = "lease", *call, f"{_FIRST_ID:x}", "--target", server.address
        result = await cli_async(*words, code=None)
        assert result.exit_code
        assert "has ended" in result.output or "not found" in result.output
    clock.advance(60)

    async with node_on(tmp_path, clock=clock) as node:
        assert not (await node.scan()).entries


async def test_a_note_replaces_no_lease_of_a_client(tmp_path):
    clock = ManualClock()
    lease = _FIRST_ID + 2
    async with node_on(tmp_path, clock=clock) as node:
        for command in (
            GrantLease(10_000, lease),
            Put(b"leased", b"", lease=lease),
            Put(b"first", b"", 10_000),
            Put(b"second", b"", 100_000),
        ):
            assert (await node.propose(encode_command(command))).succeeded
    clock.advance(60)

    async with node_on(tmp_path, clock=clock) as node:
        assert [key for key, _ in (await node.scan()).entries] == [b"leased", b"second"]
        assert await node.leases() == [lease]
