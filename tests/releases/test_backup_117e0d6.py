"""The writer of a backup of release 0.4.0 is upgraded, and goes on in its branch."""

import asyncio
import json
from pathlib import Path

import pytest
from node.backup.clock import virtual_clocks
from releases.data.club import ClockedClub, Members
from releases.data.read_1602308 import unpack
from releases.readers import archive_of
from support.cli import cli
from support.polling import until_async

from dengine_sm import ManualClock, NodeBuilder, NodeConfig, connect_async
from dengine_sm.config import BackupSection, HistorySection, NodeSection
from dengine_sm.node._backup import layout, merging
from dengine_sm.node._backup.directory import DirectoryTarget
from dengine_sm.node._backup.shipper import Shipper


async def answer_at(index):
    async with connect_async(ClockedClub, "./restored", readonly=True, at=index) as past:
        return await past.query(Members.everything)


@pytest.mark.slow
async def test_its_ranges_are_merged_with_new_ones_and_its_history_stays(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(merging, "LEAST_SHIPMENTS", 4)
    monkeypatch.setattr(Shipper, "_place", lambda _: "")  # unpacked files have other inodes
    unpack(archive_of("117e0d6"), "machine-file-backup-killed")
    notes, target = json.loads(Path("notes.json").read_text()), DirectoryTarget(Path("backup"))
    oldest = layout.list_branches(target)[2].ranges[0]
    config = NodeConfig(
        NodeSection(data_dir=Path("data")),
        history=HistorySection(max_bytes=1 << 30),
        backup=BackupSection("./backup"),
    )
    builder = NodeBuilder(config).state_machine(ClockedClub).clock(ManualClock(notes["ms"]))

    with virtual_clocks():
        async with builder.build() as node:
            for part in range(10, 15):
                await node.execute(Members.fill, part, 4)
                await until_async(lambda: not node.status().backup.lag_entries)
            await until_async(lambda: oldest not in layout.list_branches(target)[2].ranges)
            last = {"at": node.last_applied.index, "answer": await node.query(Members.everything)}
    await asyncio.to_thread(cli, "verify", "--target", "./backup")
    await asyncio.to_thread(cli, "restore", "./backup", "--target", "restored")

    found = layout.list_branches(target)
    assert ([*found], found[2].merged[0].first) == ([1, 2], oldest)
    for note in *notes["parts"], last:
        assert await answer_at(note["at"]) == note["answer"]
