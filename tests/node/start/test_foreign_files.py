"""Data directories with others' files, links and mount points; commands that only read."""

from __future__ import annotations

import asyncio
import io
import os
import shutil
from pathlib import Path

import pytest
from support.cli import cli
from support.damage import lay_out
from support.nodes import node_on, put

from dengine_sm._tools.restore import restore
from dengine_sm._tools.verify import verify_directory
from dengine_sm.cli import _exit_codes
from dengine_sm.errors import DataLossError
from dengine_sm.files import remove_directory
from dengine_sm.node._state.formats import stored_formats


async def fill(directory: Path, backend: str = "file", rounds: int = 3) -> None:
    async with node_on(directory, backend) as node:
        for _ in range(rounds):
            await put(node, await node.count())
            await node.take_snapshot()


async def count(directory: Path) -> int:
    async with node_on(directory) as node:
        return await node.count()


def everything(directory: Path) -> dict[Path, tuple[int, bytes]]:
    return {
        path: (path.stat().st_mtime_ns, path.read_bytes() if path.is_file() else b"")
        for path in (directory, *directory.rglob("*"))
    }


async def test_foreign_files_are_neither_damage_nor_deleted(tmp_path: Path) -> None:
    data = tmp_path / "node"
    await fill(data)
    names = [
        ".DS_Store",
        "._1.log",
        "server.log",
        "lost+found/a",
        "mine.new/a",
        "state-2024/a",
        "0/a",
    ]
    folders = [data, data / "log", data / "snapshots", *data.glob("snapshots/0*")]
    for path in (folder / name for folder in folders for name in names):
        path.parent.mkdir(exist_ok=True)
        path.write_text("foreign")

    assert [one.problem for one in verify_directory(data)] == [None] * 3
    async with node_on(data) as node:
        backup = b"".join([piece async for piece in node.backup()])
    restore(io.BytesIO(backup), tmp_path / "restored")
    await fill(data)

    assert (await count(tmp_path / "restored"), await count(data)) == (36, 72)
    left = [path for path in data.rglob("*") if path.is_file() and path.read_bytes() == b"foreign"]
    assert len(left) == len(folders) * len(names)
    assert len([*data.glob("state-*")]) == 2


@pytest.mark.parametrize("names", [["STATE"], ["state-2024/a", "state-2025/a"], ["STATE", "LOCK"]])
@pytest.mark.parametrize("command", ["recover", "recover --from log", "backup -"])
def test_a_foreign_directory_is_left_alone(tmp_path: Path, names: list[str], command: str) -> None:
    lay_out(tmp_path, dict.fromkeys(names, b"foreign"))
    before = everything(tmp_path)

    done = cli(*command.split(), "--target", tmp_path, code=None)

    assert "not a data directory" in done.output
    assert everything(tmp_path) == before


def test_a_foreign_record_is_refused_with_any_log(tmp_path: Path) -> None:
    (tmp_path / "STATE").write_text("Texas")

    with pytest.raises(DataLossError, match="not a data directory"):
        stored_formats(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("is_restored", [False, True])
def test_log_and_snapshots_may_be_on_other_volumes(tmp_path: Path, is_restored: bool) -> None:
    data = tmp_path / "node"
    data.mkdir()
    for name in ("log", "snapshots"):
        (tmp_path / name / "lost+found").mkdir(parents=True)
        (data / name).symlink_to(tmp_path / name)
    if is_restored:
        asyncio.run(fill(tmp_path / "first", rounds=1))
        cli("backup", tmp_path / "backup", "--target", tmp_path / "first")
        with pytest.raises(Exception, match="not a whole snapshot"):
            restore(io.BytesIO(b"damaged"), data)
        cli("restore", tmp_path / "backup", "--target", data)

    asyncio.run(fill(data))
    recovered = cli("recover", "--from", "log", "--target", data)

    assert recovered.exit_code == _exit_codes.OK
    assert asyncio.run(count(data)) == 36 + 12 * is_restored
    for name in ("log", "snapshots"):
        assert (data / name).is_symlink()
        assert (data / name / "lost+found").is_dir()


async def test_linked_states_and_snapshots_are_kept(tmp_path: Path) -> None:
    data = tmp_path / "node"
    await fill(data, "sqlite")
    links = [data / "state-1", *data.glob("snapshots/0*")]
    for link in links:
        link.symlink_to(shutil.move(link, tmp_path))

    await fill(data, "file")

    assert await count(data) == 72
    assert all(link.is_symlink() and any(link.iterdir()) for link in links)


def test_a_mount_point_is_not_emptied(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lay_out(tmp_path, {"state/volume/a": b"foreign"})
    monkeypatch.setattr(os.path, "ismount", lambda path: Path(path).name == "volume")

    remove_directory(tmp_path / "state")

    assert (tmp_path / "state/volume/a").exists()


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["file", "sqlite"])
def test_commands_that_read_change_nothing(tmp_path: Path, backend: str) -> None:
    asyncio.run(fill(tmp_path, backend))
    (tmp_path / "LOCK").unlink()
    before = everything(tmp_path)

    for command in ("backup - --target", "recover --target", "verify --target"):
        cli(*command.split(), tmp_path, code=_exit_codes.OK)

        assert everything(tmp_path) == before, command


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_recovers_for_the_owner_of_the_directory(tmp_path: Path) -> None:
    asyncio.run(fill(tmp_path))
    for path in everything(tmp_path):
        os.chown(path, 65534, 65534)

    cli("recover", "--from", "log", "--target", tmp_path)

    files = [*tmp_path.glob("log/*"), *tmp_path.glob("snapshots/*/*")]
    assert {path.stat().st_uid for path in files} == {65534}
