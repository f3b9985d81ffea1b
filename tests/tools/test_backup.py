"""Backups: whole, or refused."""

from __future__ import annotations

import asyncio
import io
import json
import shutil
from datetime import timedelta
from pathlib import Path

import pytest
from support.cli import cli, cli_async, cli_json
from support.damage import damages, lay_out, read_tree
from support.nodes import node_on, put
from support.wallets import crash, node_of, rows, wallet

from dengine_sm import Machine, command, connect
from dengine_sm._tools.restore import restore
from dengine_sm._tools.verify import verify_directory
from dengine_sm.cli import _exit_codes
from dengine_sm.errors import SnapshotError, StorageError
from dengine_sm.kv import Put, encode_command
from dengine_sm.node._state.data_directory import stored_by
from dengine_sm.snapshots import verify_archive


@pytest.fixture
async def backup(tmp_path: Path) -> bytes:
    """A backup of twelve keys."""
    async with node_on(tmp_path / "first") as node:
        await put(node, 0)
        await node.propose(encode_command(Put(b"1", b"x" * 300, 60_000)))
        return b"".join([piece async for piece in node.backup()])


async def test_a_node_goes_on_from_a_backup_with_another_backend(
    tmp_path: Path, backup: bytes
) -> None:
    restore(io.BytesIO(backup), tmp_path / "second")

    async with node_on(tmp_path / "second", "journal") as node:
        assert await node.count() == 12
        await put(node, 12)
    async with node_on(tmp_path / "second", "journal") as node:
        assert await node.count() == 24


def test_any_damage_to_a_backup_is_found(backup: bytes) -> None:
    intact = verify_archive(io.BytesIO(backup))
    refused = 0

    for what, tree in damages({"backup": backup}, 1000):
        try:
            observed = verify_archive(io.BytesIO(tree.get("backup", b"")))
            assert observed == intact, what  # padding was damaged
        except SnapshotError:
            refused += 1

    assert refused > 500


def test_a_damaged_backup_leaves_room_for_a_sound_one(tmp_path: Path, backup: bytes) -> None:
    directory = tmp_path / "second"

    with pytest.raises(SnapshotError, match="checksum"):
        restore(io.BytesIO(backup.replace(b"xx", b"xy", 1)), directory)
    restore(io.BytesIO(backup), directory)
    with pytest.raises(StorageError, match="holds data"):
        restore(io.BytesIO(backup), directory)


@pytest.mark.slow
async def test_what_is_verified_as_sound_starts_with_everything(tmp_path: Path) -> None:
    directory = tmp_path / "node"
    for start in (0, 12, 24):
        async with node_on(directory) as node:
            await put(node, start)
            await node.take_snapshot()
            await put(node, 100 + start)
    tree = {name: data for name, data in read_tree(directory).items() if name[:2] in ("lo", "sn")}
    problems = 0

    for what, damaged in damages(tree, 250):
        shutil.rmtree(directory)
        lay_out(directory, damaged)
        findings = list(verify_directory(directory))
        assert read_tree(directory) == damaged, what
        if any(one.problem for one in findings):
            problems += 1
            continue
        async with node_on(directory) as node:
            assert await node.count() == 72, what

    assert problems > 200


def test_commands(tmp_path: Path, backup: bytes) -> None:
    first, second, file = tmp_path / "first", tmp_path / "second", tmp_path / "monday.tar"

    written = cli("backup", file, "--target", first)
    mode = file.stat().st_mode
    dumped = cli("dump", "1", "--target", file)
    restored = cli("restore", file, "--target", second)
    sound = [cli("verify", "--target", path) for path in (file, first, second)]
    file.write_bytes(backup[:2000])
    cut = cli("verify", "--target", file, "--json", code=None)
    missing = cli("backup", file, "--target", tmp_path / "third", code=None)

    assert mode & 0o777 == 0o600
    assert [one.exit_code for one in (written, dumped, restored, *sound)] == [0] * 6
    lines = [json.loads(line) for line in dumped.stdout.splitlines()]
    assert [line["key"] for line in lines] == ["1", "10", "11"]
    assert 0 < lines[0].pop("ttl_ms") <= 60_000
    assert lines[0] == {"op": "put", "key": "1", "value": "x" * 300}
    assert (cut.exit_code, missing.exit_code) == (_exit_codes.STORAGE, _exit_codes.CONFIG)
    problem = f"{file}: not a whole snapshot: unexpected end of data"
    assert json.loads(cut.stdout) == {"path": str(file), "last_applied": None, "problem": problem}
    assert file.read_bytes() == backup[:2000]


@pytest.fixture
def stopped(tmp_path: Path) -> Path:
    """The directory of a node with a state on disk."""

    async def use() -> None:
        async with node_on(tmp_path / "node", "sqlite") as node:
            await put(node, 0)

    asyncio.run(use())
    return tmp_path / "node"


def test_a_stopped_node_keeps_its_state_though_the_backend_is_not_named(stopped: Path) -> None:
    state = (stopped / "state-1").stat()

    written = cli("backup", stopped.with_name("monday.tar"), "--target", stopped)

    assert written.exit_code == _exit_codes.OK
    assert stored_by(stopped) == "sqlite"
    assert (stopped / "state-1").stat().st_ino == state.st_ino


def test_a_backup_writes_neither_to_the_directory_nor_to_its_continuous_backup(
    stopped: Path,
) -> None:
    (continuous := stopped.with_name("continuous")).mkdir()
    settings = stopped.with_name("node.toml")
    settings.write_text(f'[node]\ndata_dir = "{stopped}"\n[backup]\ntarget = "{continuous}"\n')
    before = read_tree(stopped)

    cli("backup", stopped.with_name("monday.tar"), "--target", settings)

    assert read_tree(stopped) == before
    assert read_tree(continuous) == {}


def test_a_backup_is_refused_if_the_log_has_lost_entries(stopped: Path) -> None:
    log = min((stopped / "log").glob("*.log"))
    log.write_bytes(log.read_bytes()[:2500])

    refusal = cli("backup", stopped.with_name("monday.tar"), "--target", stopped, code=4).stderr

    assert refusal.startswith(f"error: {log}: damaged")


class Alarm(Machine):
    @command
    def set(self) -> None:
        self.call_at(self.now + timedelta(days=1), Alarm.set)


def test_the_backup_of_a_machine_with_a_timer_ends_where_its_directory_does(tmp_path: Path) -> None:
    with connect(Alarm, tmp_path / "data").serve() as alarm:
        alarm.execute(Alarm.set)

    [written] = cli_json("backup", tmp_path / "monday.tar", "--target", tmp_path / "data")

    [status] = cli_json("status", "--target", tmp_path / "data")
    assert written["last_applied"] == status["commit_index"]


NewWallet = wallet(2, same_commands_as=["wallet/1"])


async def test_newer_code_backs_up_a_directory_and_leaves_its_version(tmp_path: Path) -> None:
    data = tmp_path / "data"
    file = tmp_path / "monday.tar"
    async with node_of(wallet(1), data) as node:
        await node.propose(b"5")
        await crash(node)  # so that no snapshot has the command
    before = read_tree(data)

    await cli_async("backup", file, "--target", data, "--machine", f"{__name__}:NewWallet")
    await cli_async("restore", file, "--target", tmp_path / "restored")

    assert read_tree(data) == before
    async with node_of(NewWallet, tmp_path / "restored") as node:
        assert await rows(node) == [[5, "wallet/1"]]


def test_recover_finds_the_state_though_the_backend_is_not_named(stopped: Path) -> None:
    log = min((stopped / "log").glob("*.log"))
    data = bytearray(log.read_bytes())
    data[2500] ^= 1
    log.write_bytes(data)

    shown = cli("recover", "--target", stopped, code=None)
    (stopped / "STATE").unlink()
    lost = cli("recover", "--target", stopped, code=None)

    assert "--from state: reaches entry 12" in shown.stdout
    assert "--from state: reaches entry 12" not in lost.stdout
    assert "there is no record that it is sound" in lost.stdout


async def test_the_cluster_id_lasts_until_a_restore(tmp_path: Path, backup: bytes) -> None:
    restore(io.BytesIO(backup), tmp_path / "second")
    ids = []

    for name in ("first", "first", "second"):
        async with node_on(tmp_path / name) as node:
            ids.append(node.cluster_id)

    assert ids[0] == ids[1] != ids[2]
    assert all(0 < one < 1 << 63 for one in ids)
