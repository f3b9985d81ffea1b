"""The entry of a switch is only an optional snapshot mark."""

import asyncio

import pytest
from node.snapshotting_nodes import start as start
from support.wallets import Wallet, crash, wallet

from dengine_sm.node._internal import core_of

pytestmark = pytest.mark.usefixtures("virtual_time")


async def test_no_host_saves_at_a_repeated_entry_of_the_switch(start):
    async def save(self, directory, last_included):
        saved_at.append(last_included.index)
        return await Wallet.generate_snapshot_data(self, directory, last_included)

    saved_at = []
    old = await start("old", wallet(1))
    await old.propose(b"7")
    second = wallet(2, same_commands_as=["wallet/1"], generate_snapshot_data=save)
    hosts = [await start(name, second) for name in "ab"]
    await crash(old)
    saved_at.clear()

    await asyncio.gather(*(core_of(host).upgrade.switch.switch() for host in hosts))
    await asyncio.sleep(5)

    command_and_two_entries = 3
    assert hosts[0].last_applied.index == command_and_two_entries
    assert {*saved_at} == {command_and_two_entries}
