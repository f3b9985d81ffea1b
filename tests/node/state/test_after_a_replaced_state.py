"""What becomes of a node's appended entries and local snapshots when its state is replaced."""

from __future__ import annotations

import asyncio
import shutil

import pytest
from node.scripted_snapshots import add_snapshots, stored
from node.snapshotting_nodes import Prompt
from node.watched_wallets import host as host
from node.watched_wallets import quick_node, watched
from support.wallets import crash, rows

from dengine_sm import CorruptionError
from dengine_sm.log.shared import SharedLog
from dengine_sm.node._internal import core_of

pytestmark = pytest.mark.usefixtures("virtual_time")


async def test_an_upgrade_ends_although_a_snapshot_replaces_the_state_before_its_entry(
    host, tmp_path
):
    async def append_after_the_old_host(batch):
        if any(batch.commands):
            del log.append
            old = await host("old", watched(1))
            await old.propose(b"5000")
        await log.append(batch)

    stopped = await host("old", watched(1))
    await add_snapshots(stopped)
    await stopped.stop()
    log = SharedLog(tmp_path / "new" / "log", Prompt(tmp_path / "log"))
    log.append = append_after_the_old_host
    new = quick_node(watched(2), tmp_path / "new", commit_log=log)

    try:
        async with asyncio.timeout(60):
            await new.start()
        await new.propose(b"2")

        assert await rows(new) == [[1, "wallet/1"], [5000, "wallet/1"], [2, "wallet/2"]]
    finally:
        await crash(new)


async def test_a_rebuild_ends_with_only_the_newest_two_snapshots(host, tmp_path):
    def bring_back_the_oldest(_machine):
        shutil.copytree(tmp_path / "copy", core.directory.snapshots, dirs_exist_ok=True)
        listed.append(stored(node))

    listed = []
    wallet = watched()
    node = await host("a", wallet)
    core = core_of(node)
    await add_snapshots(node)
    shutil.copytree(core.directory.snapshots, tmp_path / "copy")
    await add_snapshots(node, 2)
    wallet.on_start = bring_back_the_oldest

    await core.progress.repair(CorruptionError("damaged"), core.manager.machine)
    await node.propose(b"1")

    assert listed == [[3, 2, 1]]
    assert stored(node) == [3, 2]
