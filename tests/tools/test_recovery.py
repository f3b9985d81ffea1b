"""A node after crashes and damage: everything acknowledged is there, or it refuses to start."""

from __future__ import annotations

import asyncio
import errno
import io
import os
import random
import shutil
import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
from support import disk as crash
from support.damage import damages, lay_out, read_tree, sampled
from support.disk import Disk, newest, oldest, torn
from support.nodes import node_on
from support.polling import until_async
from support.variants import spread, usually

from dengine_sm._tools.recover import go_on
from dengine_sm._tools.verify import verify_directory
from dengine_sm.application._model.scope import OwnRows
from dengine_sm.config import LogSection, NodeConfig, NodeSection
from dengine_sm.errors import (
    CommitLogError,
    ConfigError,
    CorruptionError,
    DataLossError,
    DEngineError,
    NotRunningError,
    ProposalOutcomeUnknown,
    StorageError,
)
from dengine_sm.kv import Put, encode_command
from dengine_sm.kv._all_rows import complete_rows
from dengine_sm.kv._state import ATTACHED, DUE, HISTORY, LEASE
from dengine_sm.node import Node
from dengine_sm.snapshots import verify_archive
from dengine_sm.storage._overlay import Patched


async def put(node: Node, number: int) -> None:
    """Write a new key, and a common one."""
    commands = [Put(b"key %d" % number, b"%d" % number * 50), Put(b"last", b"%d" % number)]
    for result in await node.propose_many([encode_command(command) for command in commands]):
        assert result.succeeded


async def use_node(disk: Disk, directory: Path, backend: str) -> None:
    """Write, take snapshots, and start again, so that the log is purged too."""
    for life in range(3):
        async with node_on(directory, backend) as node:
            for number in range(12 * life, 12 * life + 12):
                await put(node, number)
                disk.promise(number + 1)
                if number % 5 == 4:
                    await node.take_snapshot()


async def check(node: Node, acknowledged: int, where: object) -> None:
    """Compare the state with what was written: in order, and nothing acknowledged is missing."""
    entries = dict((await node.scan()).entries)
    last = int(entries.pop(b"last", b"-1")) + 1
    assert acknowledged <= last <= acknowledged + 1, where
    assert entries == {b"key %d" % number: b"%d" % number * 50 for number in range(last)}, where


@pytest.mark.slow
@pytest.mark.parametrize("backend", usually(["file", "journal"], "journal"))
async def test_power_failure_at_any_step_loses_nothing(tmp_path: Path, backend: str) -> None:
    disk = Disk(tmp_path)
    with disk:
        await use_node(disk, tmp_path / "node", backend)

    for step, files in sampled([*enumerate(disk.steps)], 90):
        choose = [oldest, newest, torn(random.Random(step))][step % 3]
        crash.lay_out(files, tmp_path, choose)
        async with node_on(tmp_path / "node", backend) as node:
            await check(node, max(disk.promised(step), default=0), step)


@pytest.mark.slow
async def test_what_a_killed_node_goes_on_with_survives_a_power_failure(tmp_path: Path) -> None:
    disk = Disk(tmp_path)
    with disk:
        await use_node(disk, tmp_path / "node", "file")

    for step in sampled(range(len(disk.steps)), 20):
        killed = Disk(tmp_path, crash.lay_out(disk.steps[step], tmp_path, newest))
        with killed:
            async with node_on(tmp_path / "node") as node:
                written = len((await node.scan()).entries)
                await put(node, max(0, written - 1))
                await node.take_snapshot()
                left = killed.note_step()
        crash.lay_out(left, tmp_path, oldest)
        async with node_on(tmp_path / "node") as node:
            await check(node, max(1, written), step)


@pytest.mark.slow
@pytest.mark.parametrize("backend", usually(["file", "journal"], "file"))
async def test_damage_anywhere_is_mended_or_refused(tmp_path: Path, backend: str) -> None:
    disk = Disk(tmp_path)
    with disk:
        await use_node(disk, tmp_path / "node", backend)
        async with node_on(tmp_path / "node", backend) as node:
            await put(node, 36)
    tree = read_tree(tmp_path / "node")

    for what, damaged in damages(tree, 30):
        shutil.rmtree(tmp_path / "node")
        lay_out(tmp_path / "node", damaged)
        try:
            async with node_on(tmp_path / "node", backend) as node:
                await check(node, 37, what)
        except DataLossError as exc:
            assert "dengine-sm recover" in str(exc), what


@pytest.mark.slow
@pytest.mark.parametrize(
    ("backend", "error"), spread(["file", "journal"], [errno.EIO, errno.ENOSPC])
)
async def test_a_failing_disk_loses_nothing(tmp_path: Path, backend: str, error: int) -> None:
    for first in sampled(range(400), 6):
        shutil.rmtree(tmp_path / "node", ignore_errors=True)
        disk = Disk(tmp_path)
        disk.refuse(error, first)
        acknowledged, unknown = set(), set()
        with disk:
            for life in range(4):
                with suppress(DEngineError):
                    async with node_on(tmp_path / "node", backend) as node:
                        for number in range(10 * life, 10 * life + 10):
                            try:
                                await node.propose(encode_command(Put(b"%d" % number, b"1")))
                                acknowledged.add(b"%d" % number)
                            except ProposalOutcomeUnknown:
                                unknown.add(b"%d" % number)
                            except (CommitLogError, NotRunningError):
                                pass
                            if number % 4 == 3:
                                with suppress(DEngineError):
                                    await node.take_snapshot()
            disk.refuse(0, 0)
            async with node_on(tmp_path / "node", backend) as node:
                present = {key for key, _ in (await node.scan()).entries}
                assert acknowledged <= present <= acknowledged | unknown, first
            left = disk.note_step()
        crash.lay_out(left, tmp_path, oldest)
        async with node_on(tmp_path / "node", backend) as node:
            assert present == {key for key, _ in (await node.scan()).entries}, first


async def test_the_log_leaves_room_for_the_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with node_on(tmp_path, "journal") as node:
        await put(node, 0)
        with monkeypatch.context() as patched:
            patched.setattr("os.statvfs", lambda _: Mock(f_bavail=15, f_frsize=1 << 20))
            await asyncio.sleep(0.01)  # the log looks every 2 ms at most
            for size in (1, 2 << 20):  # the small one would fit into what the file has reserved
                with pytest.raises(CommitLogError, match="No space left"):
                    await node.propose(encode_command(Put(b"key", bytes(size))))
            with pytest.raises(StorageError, match="No space left"):
                await node.take_snapshot()
            await check(node, 1, "on the full disk")
        await put(node, 1)
        await node.take_snapshot()


@pytest.mark.slow
async def test_a_state_without_room_goes_on_when_there_is_some(tmp_path: Path) -> None:
    async with node_on(tmp_path, "journal") as node, asyncio.timeout(30):
        await put(node, 0)
        disk = Disk(next(tmp_path.glob("state-*")))
        with disk:
            disk.refuse(errno.ENOSPC, 0)
            with pytest.raises(ProposalOutcomeUnknown, match="the disk was full"):
                await put(node, 1)
            with pytest.raises(CommitLogError, match="No space left"):
                await put(node, 2)
            with pytest.raises(CommitLogError, match="No space left"):
                await node.wait_ready()
            await check(node, 1, "on the full disk")
            disk.refuse(0, 0)
        await until_async(lambda: node.status().running)
        await put(node, 2)
        await check(node, 3, "with room again")


async def test_a_state_whose_sync_failed_is_not_used_again(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with node_on(tmp_path, "journal") as node:
        await put(node, 0)
        disk = Disk(next(tmp_path.glob("state-*")))
        disk.refuse(errno.EIO, 0)
        with disk:
            await node.stop()
        assert "cannot sync" in caplog.text
    async with node_on(tmp_path, "journal") as node:
        await check(node, 1, "after the failure")
    assert "rebuilding the state: there is no record that it is sound" in caplog.text


async def test_the_log_output_says_whether_there_was_data(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    for expected in ("new and empty", "opened, at 1:2"):
        caplog.clear()
        async with node_on(tmp_path) as node:
            assert f"its state is {expected}" in caplog.text
            await put(node, 0)


@pytest.mark.slow
async def test_an_interrupted_recovery_can_be_repeated(tmp_path: Path) -> None:
    directory = tmp_path / "node"
    async with node_on(directory) as node:
        for number in range(40):
            await put(node, number)
            if number in (10, 20, 30):
                await node.take_snapshot()
    file = max((directory / "log").glob("*.log"))
    file.write_bytes(file.read_bytes()[:600])
    config = NodeConfig(node=NodeSection(data_dir=directory))
    disk = Disk(tmp_path)
    with disk:
        last, aside = await go_on(config, from_state=False)
    assert aside.is_dir()
    async with node_on(directory) as node:
        expected = (await node.scan()).entries
        assert node.status().last_applied.index == last.index + 1  # it raises the revision
    assert len(expected) > 30

    for step, files in sampled([*enumerate(disk.steps)], 30):
        crash.lay_out(files, tmp_path, [newest, oldest][step % 2])
        try:
            async with node_on(directory) as node:
                assert (await node.scan()).entries == expected, step
        except DataLossError:
            await go_on(config, from_state=False)
            async with node_on(directory) as node:
                assert (await node.scan()).entries == expected, step
                await put(node, 99)


async def fill(directory: Path, backend: str) -> None:
    """Write 200 keys, with snapshots between them."""
    async with node_on(directory, backend) as node:
        for number in range(200):
            await put(node, number)
            if number in (50, 150):
                await node.take_snapshot()


@pytest.mark.parametrize("kind", [b"key", ATTACHED, HISTORY, LEASE, DUE])
async def test_a_vanished_row_does_not_vanish_from_snapshots(tmp_path: Path, kind: bytes) -> None:
    async with node_on(tmp_path, "sqlite") as node:
        await put(node, 0)
        await node.propose(encode_command(Put(b"leased", b"", 3_600_000)))
        with closing(sqlite3.connect(tmp_path / "state-1" / "state.sqlite")) as database, database:
            first = "DELETE FROM rows WHERE key = (SELECT min(key) FROM rows WHERE key >= ?)"
            database.execute(first, [kind])
            rows = database.execute("SELECT * FROM rows WHERE key >= x'0001'").fetchall()

        with pytest.raises(CorruptionError, match="is damaged or lost"):
            await node.take_snapshot()
    without_catalog = Patched(OwnRows(), {key: row[:-4] for key, row in rows})
    with pytest.raises(CorruptionError, match="a scan finds"):
        [*complete_rows(without_catalog)]


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["sqlite", "lmdb"])
async def test_a_damaged_key_is_not_absent_after_a_start(tmp_path: Path, backend: str) -> None:
    await fill(tmp_path, backend)
    for path in tmp_path.glob("state-*/*"):
        path.write_bytes(path.read_bytes().replace(b"key 123", b"key 12s"))

    async with node_on(tmp_path, backend) as node:
        assert await node.read(b"key 123") == b"123" * 50


async def test_an_older_log_is_refused_though_the_state_is_not_used(tmp_path: Path) -> None:
    directory = tmp_path / "node"
    async with node_on(directory, "journal") as node:
        shutil.copytree(directory / "log", tmp_path / "older")
        await put(node, 0)
    shutil.copytree(tmp_path / "older", directory / "log", dirs_exist_ok=True)

    assert any(finding.problem for finding in verify_directory(directory))
    with pytest.raises(DataLossError, match="is an older copy"):
        await node_on(directory, "file").start()


@pytest.mark.slow
async def test_damaged_snapshots_are_replaced_after_a_start(tmp_path: Path) -> None:
    await fill(tmp_path, "journal")
    for path in [*tmp_path.glob("snapshots/*/rows.cbor"), tmp_path / "snapshots" / ".stray"]:
        path.write_bytes(b"")

    async with node_on(tmp_path, "journal") as node:
        await until_async(lambda: any(tmp_path.glob("snapshots/*0400")))
        await put(node, 200)
        await node.take_snapshot()  # deletes older ones
    async with node_on(tmp_path, "file") as node:
        await check(node, 201, "from the new snapshot")


@pytest.mark.slow
@pytest.mark.parametrize("from_state", [False, True])
async def test_a_recovery_keeps_all_that_is_left(tmp_path: Path, from_state: bool) -> None:
    await fill(tmp_path, "sqlite")
    min(tmp_path.glob("log/*.log")).write_bytes(b"")  # the newest snapshot has its entries
    if from_state:
        shutil.rmtree(tmp_path / "snapshots")

    await go_on(NodeConfig(node=NodeSection(data_dir=tmp_path)), "sqlite", from_state=from_state)

    async with node_on(tmp_path, "sqlite") as node:
        await check(node, 200, "after the recovery")


@pytest.mark.slow
async def test_a_state_that_was_touched_after_a_kill_is_recovered(tmp_path: Path) -> None:
    stamp = pytest.importorskip("dengine_sm_sqlite._stamp")
    await fill(tmp_path, "sqlite")
    [database] = tmp_path.glob("state-*/state.sqlite")
    copied = int(database.with_name("checkpoint").read_text().split()[0])
    stamp.Stamp(database).accept(copied)  # as a running engine has it
    os.utime(database, (1, 1))
    shutil.rmtree(tmp_path / "snapshots")

    await go_on(NodeConfig(node=NodeSection(data_dir=tmp_path)), "sqlite", from_state=True)

    async with node_on(tmp_path, "sqlite") as node:
        await check(node, 200, "after the recovery")


async def test_a_shared_log_is_not_recovered_by_one_node(tmp_path: Path) -> None:
    config = NodeConfig(node=NodeSection(data_dir=tmp_path), log=LogSection("nats"))

    with pytest.raises(ConfigError, match="cluster seed"):
        await go_on(config, from_state=False)
    assert not list(tmp_path.iterdir())


async def test_a_damaged_snapshot_is_made_again_for_a_backup(tmp_path: Path) -> None:
    async with node_on(tmp_path) as node:
        await put(node, 1)
        await node.take_snapshot()
        (rows,) = (tmp_path / "snapshots").glob("*/rows.cbor")
        rows.write_bytes(b"")

        backup = b"".join([piece async for piece in node.backup()])

        assert verify_archive(io.BytesIO(backup)).last_included == node.last_applied
