"""The versions of a custom machine on a node with its own log."""

import json
import shutil
from contextlib import closing

import pytest
from support.cli import cli_async
from support.counter import InMemory
from support.polling import until_async
from support.wallets import accepted_index, crash, node_of, rows, total, wallet

from dengine_sm import Survives
from dengine_sm._tools import recover
from dengine_sm.config import BackupSection
from dengine_sm.errors import SnapshotError, StorageFormatError, UpgradeRequiredError
from dengine_sm.log._embedded.writer import FileLog
from dengine_sm.log._version_entries import escape, version_entry
from dengine_sm.node._snapshots.snapshotter import Snapshotter
from dengine_sm.node._state.data_directory import DataDirectory
from dengine_sm.node._upgrade import Upgrade

both = pytest.mark.parametrize("survives", [Survives.NOTHING, Survives.KILL])
ROWS = [[5000, "wallet/1"], [7, "wallet/2"]]
UNLISTED = "'wallet/1', which 'wallet/2' does not list in readable_formats"


def by_format(_, entry):
    return entry.format == "wallet/1" or int(entry.data) < 1000


async def run(machine, path, *commands, **settings):
    async with node_of(machine, path, **settings) as node:
        for command in commands:
            await node.propose(command)
        return await rows(node)


async def printed(*arguments):
    return (await cli_async(*arguments)).output


async def purged(machine, path):
    async with node_of(machine, path) as node:
        for _ in range(3):
            await node.propose(b"5000")
            await node.take_snapshot()
        assert node.status().first_index > 1


@both
async def test_an_upgrade_after_a_clean_stop_replays_nothing(tmp_path, survives, caplog):
    await run(wallet(1, survives), tmp_path, b"5000")

    async with node_of(wallet(2, survives), tmp_path) as node:
        snapshot = node.status().snapshot
        await node.propose_many([b"7", b"6000"])
        await crash(node)

    assert (snapshot.format, snapshot.last_included.index) == ("wallet/2", 2)
    assert await run(wallet(2), tmp_path) == ROWS
    assert "replayed" not in caplog.text
    with pytest.raises(UpgradeRequiredError, match=r"'wallet/2'.*needs the upgrade"):
        await run(wallet(1, survives), tmp_path)


async def test_a_restore_takes_an_accepted_replay_back(tmp_path):
    async with node_of(wallet(1), data := tmp_path / "data") as node:
        await node.propose_many([b"5000", b"7"])
        await crash(node)
    (data / ".answer-checksums").unlink()  # as after a power failure

    with pytest.raises(StorageFormatError, match="lacks the rules") as refused:
        await run(wallet(2), data)
    assert await run(wallet(2), data, accept=accepted_index(refused.value)) == [[7, "wallet/1"]]

    await printed("restore", data, "--until", 2, "--target", back := tmp_path / "back")
    await run(wallet(1), back)
    assert await run(wallet(2), back) == [[5000, "wallet/1"], [7, "wallet/1"]]


@pytest.mark.parametrize("is_recovered", [False, True])
async def test_a_whole_replay_gives_each_entry_its_version(tmp_path, is_recovered):
    await run(wallet(1, Survives.KILL), tmp_path, b"5000")
    async with node_of(wallet(2, Survives.KILL), tmp_path) as node:
        await (await node.open_session()).propose(b"7")
        await node.propose(b"6000")
    shutil.rmtree(tmp_path / "snapshots")
    third = wallet(3, accepts=by_format, same_commands_as=["wallet/1", "wallet/2"])

    if is_recovered:
        await recover.go_on(node.config, third, from_state=False)

    assert await run(third, tmp_path, b"1") == [*ROWS, [1, "wallet/3"]]


@both
@pytest.mark.parametrize("step", [(Upgrade, "run"), (Snapshotter, "require")])
async def test_the_next_start_finishes_an_interrupted_upgrade(tmp_path, survives, step):
    await run(wallet(1, survives), tmp_path, b"5000")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(*step, lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            await run(wallet(2, survives), tmp_path)

    async with node_of(wallet(2, survives), tmp_path) as node:
        assert node.status().snapshot.format == "wallet/2"
        await node.propose(b"7")
        assert await rows(node) == ROWS
    history = await printed("history", "--target", tmp_path)
    assert history.count("the version changes from 'wallet/1' to 'wallet/2'") == 1


async def test_the_old_version_starts_after_an_upgrade_that_could_not_load(tmp_path):
    await purged(wallet(1), tmp_path)

    with pytest.raises(StorageFormatError, match=UNLISTED):
        await run(wallet(2, readable_formats=()), tmp_path)

    assert len(await run(wallet(1), tmp_path)) == 3


async def test_a_listed_snapshot_that_does_not_load_causes_no_replay(tmp_path):
    def load(_, path):
        if "wallet/1" in (text := path.read_text()):
            raise SnapshotError("another layout")
        return json.loads(text)

    await run(wallet(1), tmp_path, b"5000")

    with pytest.raises(StorageFormatError, match=r"cannot load the sound snapshot.*another layout"):
        await run(wallet(2, load=load), tmp_path)

    assert await run(wallet(1), tmp_path) == ROWS[:1]


@both
@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("next_version", [1, 2])
async def test_the_commands_of_an_unlisted_version_are_not_replayed(
    tmp_path, survives, is_killed, next_version
):
    async with node_of(wallet(1, survives), tmp_path) as node:
        await node.propose(b"5000")
        if is_killed:
            await crash(node)

    with pytest.raises(StorageFormatError, match=UNLISTED):
        await run(wallet(2, survives, readable_formats=()), tmp_path)

    # Only a replay would let version 2 reject the command, and none is needed unless it was lost.
    needs_replay = is_killed and survives is Survives.NOTHING
    rules = {}
    if needs_replay and next_version == 2:
        rules = {"accepts": by_format, "same_commands_as": ["wallet/1"]}
    assert await run(wallet(next_version, survives, **rules), tmp_path) == ROWS[:1]


@pytest.mark.parametrize("next_version", [1, 2])
async def test_an_unlisted_state_is_refused_if_nothing_can_rebuild_it(tmp_path, next_version):
    await purged(wallet(1, Survives.KILL), tmp_path)

    with pytest.raises(StorageFormatError, match="list it in readable_formats"):
        await run(wallet(2, Survives.KILL, readable_formats=()), tmp_path)

    async with node_of(wallet(next_version, Survives.KILL), tmp_path) as node:
        assert await total(node) == 15000


@both
async def test_a_machine_without_a_format_can_get_one(tmp_path, survives):
    await run(wallet(1, survives, snapshot_format=""), tmp_path, b"5000")

    observed = await run(wallet(2, survives, readable_formats=[""]), tmp_path, b"7")

    assert observed == [[5000, ""], [7, "wallet/2"]]


async def test_a_version_that_lists_a_later_one_rolls_it_back(tmp_path):
    await run(wallet(2), tmp_path, b"7")

    observed = await run(wallet(1, readable_formats=["wallet/2"]), tmp_path, b"5000")

    assert observed == await run(wallet(2), tmp_path) == ROWS[::-1]


async def test_a_version_that_release_0_4_has_changed_gets_only_its_snapshot(tmp_path):
    await run(wallet(1), tmp_path, b"5000")
    async with node_of(wallet(1), tmp_path) as node:
        await node.propose(b"7")
        await crash(node)
    with closing(DataDirectory(tmp_path)) as directory:  # all that 0.4.0 records of an upgrade
        directory.open(require_data=True)
        directory.use_state(directory.state, "Wallet", "wallet/2")

    async with node_of(wallet(2), tmp_path) as node:
        assert node.status().snapshot.format == "wallet/2"
        assert await rows(node) == ROWS
    assert "the version changes" not in await printed("history", "--target", tmp_path)


async def test_the_backup_gets_the_snapshot_of_the_version_entry(tmp_path, caplog):
    (target := tmp_path / "backup").mkdir()
    backup = BackupSection(target=str(target))
    await run(wallet(1, Survives.KILL), tmp_path / "data", b"5000", backup=backup)
    async with node_of(wallet(2, Survives.KILL), tmp_path / "data", backup=backup) as node:
        await until_async(lambda: any(target.glob("snapshots/*/*2")))
        await node.propose(b"7")

    await printed("restore", target, "--target", tmp_path / "restored")

    assert await run(wallet(2, readable_formats=()), tmp_path / "restored") == ROWS
    assert "replayed" not in caplog.text


@both
async def test_a_directory_with_a_backup_switches_at_the_takeover(tmp_path, survives, caplog):
    (target := tmp_path / "backup").mkdir()
    backup = BackupSection(target=str(target))
    second = wallet(2, survives, same_commands_as=["wallet/1"], accepts=by_format)
    async with node_of(wallet(1, survives), tmp_path / "data", backup=backup) as node:
        await node.propose(b"5000")
        await crash(node)

    async with node_of(second, tmp_path / "data", backup=backup) as node:
        assert node.status().snapshot.format == "wallet/2"
        await node.propose_many([b"7", b"6000"])

    await printed("restore", target, "--target", tmp_path / "restored")
    assert await run(second, tmp_path / "restored") == await run(second, tmp_path / "data") == ROWS
    assert "replayed" not in caplog.text
    with pytest.raises(UpgradeRequiredError):
        await run(wallet(1, survives), tmp_path / "data")


async def test_a_log_that_knows_only_bytes_carries_versions(tmp_path):
    class Plain(FileLog):
        carries_envelopes = False

        async def append(self, batch):
            batch.commands = [*map(bytes, batch.commands)]
            await super().append(batch)

    await run(wallet(1), tmp_path, b"5000", log=Plain(tmp_path / "log"))

    assert await run(wallet(2), tmp_path, b"7", log=Plain(tmp_path / "log")) == ROWS


async def test_no_command_is_taken_for_a_version_entry(tmp_path):
    forged = bytes(version_entry("counter/1", "counter/9"))

    async with node_of(InMemory, tmp_path) as node:
        for command in (forged, *escape([forged])):
            for sender in (node, await node.open_session()):
                await sender.propose(command)
                assert await node.read(b"last") == command
        await crash(node)

    async with node_of(InMemory, tmp_path) as node:
        assert await node.read(b"count") == b"4"


@pytest.mark.slow
async def test_restarts_neither_purge_at_once_nor_pile_up_snapshots(tmp_path):
    node, first_indexes = node_of(wallet(1), tmp_path), []

    for _ in range(20):
        async with node:
            first_indexes.append(node.status().first_index)
            await node.propose(b"1")

    assert first_indexes == [1] * 20
    assert len([*(tmp_path / "snapshots").iterdir()]) == 16
