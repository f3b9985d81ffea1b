"""A takeover trusts the closing object of a clean stop only while no later run has served."""

import shutil
from pathlib import Path

from node.backup.takeovers import node_on

from dengine_sm.config import BackupSection
from dengine_sm.kv import Put, encode_command


async def next_revision(node):
    result = await node.propose(encode_command(Put(b"key", b"")))
    return int.from_bytes(result.value, "big")


async def test_no_revision_repeats_after_a_killed_run_without_auto_restore(tmp_path, monkeypatch):
    monkeypatch.setattr("dengine_sm.node._backup.takeover.handover_s", lambda _: 0)
    monkeypatch.chdir(tmp_path)
    Path("backup").mkdir()
    async with node_on("first", "file") as node:
        await next_revision(node)

    async with node_on("first", "file", backup=BackupSection("backup")) as node:
        await node._core.shipper.flush()
        shutil.copytree("backup", "left-by-a-kill")
        lost_revision = await next_revision(node)
    shutil.rmtree("backup")
    Path("left-by-a-kill").rename("backup")

    async with node_on("second", "file") as node:
        assert await next_revision(node) > lost_revision
