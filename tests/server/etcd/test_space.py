"""The size of a node's state, and giving its space back."""

from __future__ import annotations

import asyncio
import errno
import io
import os
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from support.applications import Inventory, node_of
from support.nodes import BACKENDS, JournalEngine, node_on
from support.polling import until_async

from dengine_sm._tools.verify import check_backup
from dengine_sm.errors import NotRunningError, SnapshotError, StorageError
from dengine_sm.kv import Compact, CompareAndSwap, Delete, Put, encode_command
from dengine_sm.node import Node
from dengine_sm.node._state.defragment import Defragmenter
from dengine_sm.storage._snapshot_file import write_snapshot


async def write_numbers(node: Node, written: list[bytes]) -> None:
    """Create one key after the other, with commands that succeed only once."""
    for key in (b"n%d" % number for number in count()):
        assert (await node.propose(encode_command(CompareAndSwap(key, None, b"1")))).succeeded
        written.append(key)


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
async def test_defragmenting_gives_space_back_while_writes_go_on(
    tmp_path: Path, backend: str
) -> None:
    written: list[bytes] = []
    async with node_on(tmp_path, backend) as node:
        for number in range(4):
            await node.propose(encode_command(Put(b"a%d" % number, os.urandom(1 << 20))))
        await node.defragment()
        full = node.state_bytes()
        await node.propose_many([*map(encode_command, [Delete(b"a", b"b"), Put(b"z", b"")])])
        await node.propose(encode_command(Compact((await node.revisions())[0])))
        writing = asyncio.create_task(write_numbers(node, written))

        await asyncio.gather(node.defragment(), node.defragment())

        assert writing.cancel()
        assert node.state_bytes() < 3 << 20 < 4 << 20 < full
        assert written
        assert all(await node.read_many(written))
        assert len([*tmp_path.glob("state-*")]) == 1
    async with node_on(tmp_path, backend) as node:
        assert all(await node.read_many(written))


async def test_an_application_is_defragmented_while_commands_go_on(tmp_path: Path) -> None:
    pytest.importorskip("dengine_sm_sqlite")
    async with node_of(Inventory, tmp_path, backend="sqlite") as node:
        defragmenting, added = asyncio.create_task(node.defragment()), 0
        while not defragmenting.done():
            assert await node.execute(Inventory.add, "chair") == (added := added + 1)
        await defragmenting

        assert await node.execute(Inventory.add, "chair") == added + 1
        assert [path.name for path in tmp_path.glob("state-*")] == ["state-2"]


async def test_a_failed_defragmentation_keeps_the_old_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    async with node_on(tmp_path, "journal") as node:
        await node.propose(encode_command(Put(b"key", b"1")))
        with monkeypatch.context() as patch:
            patch.setattr(JournalEngine, "write", refuse)
            with pytest.raises(StorageError, match="No space"):
                await node.defragment()

        assert (await node.propose(encode_command(CompareAndSwap(b"key", b"1", b"2")))).succeeded
        assert [path.name for path in tmp_path.glob("state-*")] == ["state-1"]


async def test_a_new_state_that_misses_writes_is_not_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dengine_sm.node._state.defragment._BACKLOG_BYTES", 0)
    written: list[bytes] = []
    async with node_on(tmp_path, "journal") as node:
        writing = asyncio.create_task(write_numbers(node, written))

        with pytest.raises(SnapshotError, match="did not catch up"):
            for _ in range(100):  # until a write comes after the snapshot
                await node.defragment()

        assert writing.cancel()
        assert all(await node.read_many(written))


async def test_stopping_ends_a_defragmentation(tmp_path: Path) -> None:
    async with node_on(tmp_path, "journal") as node:
        await node.propose(encode_command(Put(b"key", b"1")))
        await node._core.manager.applying.acquire()
        defragmenting = asyncio.create_task(node.defragment())
        await asyncio.sleep(0)

    with pytest.raises(NotRunningError):
        await defragmenting
    async with node_on(tmp_path, "journal") as node:
        assert await node.read(b"key") == b"1"


async def test_a_backup_that_overlaps_the_switch_of_states_succeeds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_pinned, may_write = asyncio.Event(), asyncio.Event()
    replace = Defragmenter._replace
    backups: list[asyncio.Task[bytes]] = []

    async def write_later(*arguments: Any, **keywords: Any) -> bytes:
        is_pinned.set()
        await may_write.wait()
        return await write_snapshot(*arguments, **keywords)

    async def back_up() -> bytes:
        return b"".join([piece async for piece in node.backup()])

    async def replace_during_a_backup(defragmenter: Defragmenter, *arguments: Any) -> None:
        await node.propose(encode_command(Put(b"key", b"1")))
        monkeypatch.setattr("dengine_sm.storage._machine.write_snapshot", write_later)
        backups.append(asyncio.create_task(back_up()))
        await is_pinned.wait()
        await replace(defragmenter, *arguments)

    monkeypatch.setattr(Defragmenter, "_replace", replace_during_a_backup)
    async with node_on(tmp_path, "journal") as node:
        old, defragmenting = node._core.manager.machine, asyncio.create_task(node.defragment())
        await until_async(lambda: node._core.manager.machine is not old or defragmenting.done())
        await asyncio.wait([defragmenting], timeout=0.1)  # room to stop the old state too early
        may_write.set()

        await defragmenting

        assert check_backup(io.BytesIO(await backups[0])).last_included.index > 0
        assert [path.name for path in tmp_path.glob("state-*")] == ["state-2"]
