"""The last release restores the backups whose header has the elapsed time and the retention."""

from pathlib import Path

import pytest
from releases.processes import LAST_RELEASE, unpacked

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm.config import BackupSection, HistorySection, NodeSection
from dengine_sm.kv import Put, encode_command

RESTORES = """
from dengine_sm.cli import main

for source, target in ("monday.tar", "of-file/"), ("backup", "of-backup/"):
    main(["restore", source, "--target", target], standalone_mode=False)
"""


def node_in(data_dir, **sections):
    return NodeBuilder(NodeConfig(NodeSection(data_dir=Path(data_dir)), **sections)).build()


@pytest.mark.slow
async def test_a_file_and_a_continuous_backup_are_restored(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("backup").mkdir()
    sections = {"history": HistorySection(max_age_s="30d"), "backup": BackupSection("backup")}
    async with node_in("data", **sections) as node:
        await node.propose(encode_command(Put(b"price", b"10")))
        Path("monday.tar").write_bytes(b"".join([piece async for piece in node.backup()]))
    [part] = Path("backup/parts").glob("*/*/*")
    assert b"dengine-sm log" in part.read_bytes()

    finished = unpacked(tmp_path, LAST_RELEASE).run("-c", RESTORES)

    assert finished.returncode == 0, finished.stderr
    for data_dir in "of-file", "of-backup":
        assert any(Path(data_dir, "snapshots").iterdir())
        async with node_in(data_dir) as node:
            assert await node.read(b"price") == b"10"
