"""The file STATE knows of a session or a version before the first such entry changes the state."""

from __future__ import annotations

import pytest
from node.snapshotting_nodes import Prompt
from node.watched_wallets import host as host
from node.watched_wallets import quick_node, watched
from support.wallets import Wallet, crash, total

from dengine_sm import ResultLostError
from dengine_sm._base.format_names import as_declared
from dengine_sm.log.shared import SharedLog
from dengine_sm.node._internal import core_of

pytestmark = pytest.mark.usefixtures("virtual_time")


async def test_a_command_of_the_first_session_is_not_applied_again_after_a_kill(host):
    node = await host("a", watched())
    session = await node.open_session()
    await session.propose(b"5")
    await crash(node)

    node = await host("a", watched())
    session._propose_envelope = core_of(node).propose_envelope
    with pytest.raises(ResultLostError):
        await session.settle()

    assert await total(node) == 5


async def test_a_new_version_is_recorded_before_its_first_entry_is_applied(tmp_path):
    async def apply_chunk(self, chunk):
        versions.append((chunk.format, as_declared(core_of(node).directory.format)))
        return await Wallet.apply_chunk(self, chunk)

    def node_of(machine):
        log = SharedLog(tmp_path / "log", Prompt(tmp_path))
        return quick_node(machine, tmp_path, commit_log=log)

    versions = []
    async with node_of(watched(1)) as node:
        await node.propose(b"5")

    node = node_of(watched(2, apply_chunk=apply_chunk))
    async with node:
        await node.propose(b"5")

    assert set(versions) == {("wallet/2", "wallet/2")}
