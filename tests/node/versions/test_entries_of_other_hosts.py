"""A node that joins a shared log briefly tells other hosts' commands from its own."""

from __future__ import annotations

import asyncio

import pytest
from node.snapshotting_nodes import published
from node.snapshotting_nodes import start as start
from support.wallets import wallet

from dengine_sm.node._snapshots import when_due

pytestmark = pytest.mark.usefixtures("virtual_time")


@pytest.mark.parametrize(("proposer", "expected"), [("service", [1]), ("joined", [])])
async def test_a_brief_guest_saves_only_if_it_has_followed_the_commands_of_another_host(
    start, proposer, expected
):
    nodes = {name: await start(name, wallet(1)) for name in ("service", "joined")}
    await nodes[proposer].propose(b"1")
    await asyncio.sleep(when_due._SCRIPT_S / 10)

    await nodes["joined"].stop()

    assert await published(nodes["service"]) == expected
