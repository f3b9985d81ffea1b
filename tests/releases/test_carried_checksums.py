"""The last release restores a continuous backup that has checksums and the options' names."""

from pathlib import Path

import pytest
from releases.processes import LAST_RELEASE, Release
from support.tills import Till
from support.wallets import crash, node_of

from dengine_sm.config import BackupSection
from dengine_sm.node._backup import layout
from dengine_sm.node._backup.directory import DirectoryTarget
from dengine_sm.node._internal import core_of
from dengine_sm.node._state.data_directory import OPTIONS


@pytest.mark.slow
async def test_the_last_release_verifies_and_restores_such_a_backup(tmp_path, monkeypatch):
    old = Release.from_history(tmp_path / "release", LAST_RELEASE)
    monkeypatch.chdir(tmp_path)
    Path("backup").mkdir()
    target = DirectoryTarget(Path("backup"))

    node = node_of(Till, Path("data"), backup=BackupSection("backup"))
    await node.start()
    Path("data", OPTIONS).write_bytes(b"names")
    last = (await node.propose_many([b"100", b"5"]))[-1].index
    await core_of(node).shipper.flush()
    await crash(node)
    assert layout.notes_in(layout.read_content(target, target.list("log/")[-1])[0], last)
    assert layout.read_mark(target, 1, last).settings["options"] == b"names"

    for words in ("verify", "--target", "backup"), ("restore", "backup", "--target", "restored"):
        finished = old.run("-m", "dengine_sm.cli", *words)
        assert finished.returncode == 0, finished.stderr

    async with node_of(Till, Path("restored")) as restored:
        assert await restored.query_bytes(b"total") == b"103"
