"""A snapshot that does not fit names its size, but its retries do not read the whole state."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from support.nodes import node_on

from dengine_sm import StorageError
from dengine_sm.files import KEPT_FREE_BYTES
from dengine_sm.kv import Put, encode_command
from dengine_sm.storage._snapshot_file import encoded_blocks

MIB = 1 << 20


class Disk:
    """Limits the size of snapshots, and counts the bytes that they read from the state."""

    def __init__(self):
        self.room_mib = 1
        self.read_bytes = 0

    def has_room(self, path: Path) -> bool:
        written_bytes = sum(file.stat().st_size for file in path.glob("rows.cbor"))
        return written_bytes < self.room_mib * MIB

    def encoded_blocks(self, blocks):
        for block in encoded_blocks(blocks):
            self.read_bytes += len(block)
            yield block

    async def refusal(self, node):
        self.read_bytes = 0
        with pytest.raises(StorageError, match="No space left") as raised:
            await node.take_snapshot()
        return str(raised.value)


@pytest.fixture
def disk(monkeypatch):
    disk = Disk()
    monkeypatch.setattr("dengine_sm.files.has_room", disk.has_room)
    monkeypatch.setattr("dengine_sm.storage._machine.encoded_blocks", disk.encoded_blocks)
    return disk


async def add(node, name, mib):
    puts = [Put(b"%s/%d" % (name, number), bytes(MIB // 4)) for number in range(4 * mib)]
    await node.propose_many([*map(encode_command, puts)])


def needed_for(state_mib):
    return f"{state_mib + 1 + KEPT_FREE_BYTES // MIB} MiB of free space"


async def test_a_retry_reads_only_what_fits_and_says_that_its_figure_is_old(tmp_path, disk):
    async with node_on(tmp_path, "memory") as node:
        await add(node, b"first", 6)
        assert f"the snapshot needs {needed_for(6)}" in await disk.refusal(node)
        assert disk.read_bytes > 6 * MIB

        observed = await disk.refusal(node)

    assert re.search(f"an earlier attempt needed {needed_for(6)}.* may have changed", observed)
    assert disk.read_bytes < 3 * MIB


async def test_the_size_is_counted_again_if_the_named_room_no_longer_suffices(tmp_path, disk):
    async with node_on(tmp_path, "memory") as node:
        await add(node, b"first", 3)
        await disk.refusal(node)
        await add(node, b"second", 4)
        disk.room_mib = 4

        assert f"the snapshot needs {needed_for(7)}" in await disk.refusal(node)


async def test_the_size_is_counted_again_after_a_snapshot_has_fit(tmp_path, disk):
    async with node_on(tmp_path, "memory") as node:
        await add(node, b"first", 4)
        await disk.refusal(node)
        disk.room_mib = 100
        await node.take_snapshot()
        await add(node, b"second", 1)
        disk.room_mib = 1

        assert f"the snapshot needs {needed_for(5)}" in await disk.refusal(node)
