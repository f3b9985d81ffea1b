"""Snapshots of a node: two sound ones at all times, and nothing from strangers."""

from __future__ import annotations

import asyncio
import io
import shutil
import tarfile
from pathlib import Path

import pytest
from support.nodes import node_on
from support.polling import until_async

from dengine_sm.errors import SnapshotError, StorageError
from dengine_sm.kv import Put, encode_command
from dengine_sm.node import Node
from dengine_sm.snapshots import checksum_of, receive_files, send_files, write_blocks


async def fill(node: Node, start: int) -> None:
    """Write more than a file of the log, and take a snapshot."""
    for number in range(start, start + 20):
        await node.propose(encode_command(Put(b"%d" % number, b"x" * 500)))
    await node.take_snapshot()


def damage_newest(directory: Path) -> None:
    path = max((directory / "snapshots").glob("0*/rows*"))
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


async def test_a_damaged_snapshot_does_not_count_as_one_of_the_two(tmp_path: Path) -> None:
    async with node_on(tmp_path) as node:
        for start in (0, 20, 40):
            await fill(node, start)
    for start in (60, 80, 100):
        damage_newest(tmp_path)
        async with node_on(tmp_path) as node:
            assert await node.count() == start
            await fill(node, start)
            assert node.status().first_index > 1


async def test_lost_snapshots_are_replaced_at_once(tmp_path: Path) -> None:
    async with node_on(tmp_path, "journal") as node:
        for start in (0, 20, 40):
            await fill(node, start)
    shutil.rmtree(tmp_path / "snapshots")
    async with node_on(tmp_path, "journal") as node, asyncio.timeout(30):
        await until_async(lambda: node.status().snapshot is not None)
    shutil.rmtree(next(tmp_path.glob("state-*")))
    async with node_on(tmp_path, "journal") as node:
        assert await node.count() == 60


def test_a_snapshot_arrives_as_it_was_sent(tmp_path: Path) -> None:
    (tmp_path / "sent").mkdir()
    (tmp_path / "sent" / "a").write_bytes(b"")
    (tmp_path / "sent" / "b.rows").write_bytes(bytes(range(256)) * 8193)
    (tmp_path / "received").mkdir()

    receive_files(io.BytesIO(b"".join(send_files(tmp_path / "sent"))), tmp_path / "received")

    assert checksum_of(tmp_path / "sent") == checksum_of(tmp_path / "received")


@pytest.mark.parametrize("name", ["../a", "/a", "", ".", "..", "a/b", "a/", "./a", "é\0", "\udcff"])
def test_a_received_name_stays_in_the_directory(tmp_path: Path, name: str) -> None:
    stream = io.BytesIO(tarfile.TarInfo(name).tobuf() + bytes(1024))

    with pytest.raises(SnapshotError, match="refused"):
        receive_files(stream, tmp_path)

    assert list(tmp_path.iterdir()) == []


def test_only_plain_files_are_received(tmp_path: Path) -> None:
    link = tarfile.TarInfo("a")
    link.type, link.linkname = tarfile.SYMTYPE, "/etc/passwd"

    with pytest.raises(SnapshotError, match="refused"):
        receive_files(io.BytesIO(link.tobuf() + bytes(1024)), tmp_path)


async def test_a_full_disk_leaves_the_remaining_blocks_of_a_caller_unread(tmp_path, monkeypatch):
    monkeypatch.setattr("dengine_sm.files.has_room", lambda _: False)
    blocks = iter([b"first", b"second"])

    with pytest.raises(StorageError, match="No space left"):
        await write_blocks(tmp_path / "blocks", blocks)

    assert [*blocks] == [b"second"]
