"""Code without the old rules stops no old host, and replays no old entry."""

import asyncio
import itertools
from unittest.mock import AsyncMock, patch

import pytest
from support.upgrades import CLIENT, named_hosts, slow, versions_at
from support.virtual_time import VirtualStore
from support.wallets import accepted_index, crash, node_of, rows, wallet

from dengine_sm import (
    CommitLogError,
    ConfigError,
    SimpleStateMachine,
    Survives,
    UpgradeRequiredError,
)
from dengine_sm.errors import StorageFormatError
from dengine_sm.log._version_entries import version_entry
from dengine_sm.node._internal import core_of
from dengine_sm.node._role import DEFAULT_ROLE
from dengine_sm.node._switch import Switch
from dengine_sm.node._upgrade import Upgrade

in_memory_and_on_disk = pytest.mark.parametrize("survives", [Survives.NOTHING, Survives.KILL])

LARGE = [5000, "wallet/1"]
"""The row of an amount that version 2 rejects."""
SMALL = [1, "wallet/1"]


@pytest.fixture
async def start(virtual_time, tmp_path):
    async with named_hosts(tmp_path) as start:
        yield start


@pytest.fixture(params=["directory", "shared log"])
async def start_one(request, virtual_time, tmp_path):
    """Start the one host of a directory or of a shared log."""
    nodes = []

    async def on_directory(_, machine, role=DEFAULT_ROLE, accept=0):
        nodes.append(node_of(machine, tmp_path / "data", role=role, accept=accept))
        await nodes[-1].start()
        return nodes[-1]

    async with named_hosts(tmp_path) as on_shared_log:
        start = on_directory if request.param == "directory" else on_shared_log
        yield lambda *arguments, **settings: start("host", *arguments, **settings)

    for node in nodes:
        await crash(node)


def keeping_the_rules():
    def accepts(_, entry):
        return int(entry.data) < 1000 or entry.format == "wallet/1"

    return wallet(2, same_commands_as=["wallet/1"], accepts=accepts)


@pytest.mark.parametrize("way_out", ["old code", "listed version", "accept"])
async def test_the_replay_after_a_kill_is_refused_and_each_way_out_works(start_one, way_out):
    old = await start_one(wallet(1))
    await old.propose(b"1")
    await old.take_snapshot()
    await old.propose(b"5000")
    await crash(old)

    for _ in range(2):
        with pytest.raises(StorageFormatError, match="entries from log index 2 on") as refused:
            await start_one(wallet(2))

    if way_out == "old code":
        await (await start_one(wallet(1))).stop()
        assert await rows(await start_one(wallet(2))) == [SMALL, LARGE]
    elif way_out == "listed version":
        assert await rows(await start_one(keeping_the_rules())) == [SMALL, LARGE]
    else:
        accepting = await start_one(wallet(2), accept=accepted_index(refused.value))
        assert "lacks the rules" in accepting.status().replay_difference
        await crash(accepting)
        assert await rows(await start_one(wallet(2))) == [SMALL]


async def test_the_printed_setting_covers_a_long_log_and_a_lower_one_does_not(start_one):
    old = await start_one(wallet(1))
    for _ in range(200):
        await old.propose(b"1")
    await crash(old)

    with pytest.raises(StorageFormatError) as refused:
        await start_one(wallet(2))
    assert accepted_index(refused.value) == 200

    with pytest.raises(StorageFormatError, match="accept_replay_until = 200"):
        await start_one(wallet(2), accept=199)
    assert len(await rows(await start_one(wallet(2), accept=200))) == 200


async def test_a_stored_state_with_all_old_commands_needs_no_replay(start_one):
    old = await start_one(wallet(1, Survives.KILL))
    await old.propose(b"5000")
    await crash(old)

    assert await rows(await start_one(wallet(2, Survives.KILL))) == [LARGE]


async def test_a_stored_state_of_another_class_needs_a_snapshot_by_the_old_code(tmp_path):
    first = wallet(1, Survives.KILL)
    renamed = type("Renamed", (wallet(2, Survives.KILL),), {})
    async with node_of(first, tmp_path) as old:
        await old.propose(b"5000")

    with pytest.raises(StorageFormatError, match="'dengine-sm snapshot' on the stopped directory"):
        await node_of(renamed, tmp_path).start()

    async with node_of(first, tmp_path, role=CLIENT) as tool:
        await tool.take_snapshot()
    async with node_of(renamed, tmp_path) as new:
        assert await rows(new) == [LARGE]


class Lock(SimpleStateMachine):
    snapshot_format = "lock/1"
    free_at_ms = None

    def apply(self, command):
        self.free_at_ms = self.entry.elapsed_ms + 1000

    def query(self, query):
        return b"free" if self.free_at_ms is None else b"held"

    def save(self, path):
        path.write_text(str(self.free_at_ms or 0))

    def load(self, path):
        self.free_at_ms = int(path.read_text()) or None


class ExpiringLock(Lock):
    def next_deadline(self):
        return self.free_at_ms

    def on_deadline(self):
        self.free_at_ms = None


class LastingLock(Lock):
    snapshot_format = "lock/2"
    readable_formats = ("lock/1",)


async def test_a_deadline_is_refused_even_by_code_that_has_no_deadlines(start_one):
    old = await start_one(ExpiringLock)
    await old.propose(b"take")
    await old.take_snapshot()
    await asyncio.sleep(2)
    assert await old.query_bytes(b"") == b"free"
    await crash(old)

    with pytest.raises(StorageFormatError, match="lacks the rules"):
        await start_one(LastingLock)

    await (await start_one(ExpiringLock)).stop()
    assert await (await start_one(LastingLock)).query_bytes(b"") == b"free"


async def test_entries_before_the_version_entry_of_this_code_are_replayed(start_one):
    old = await start_one(wallet(1))
    await old.propose(b"1")
    await asyncio.sleep(2)
    await crash(old)
    tool = await start_one(keeping_the_rules(), CLIENT)
    await tool.switch_version()
    await crash(tool)

    with pytest.raises(UpgradeRequiredError):
        await start_one(wallet(1))
    assert await rows(await start_one(wallet(2))) == [SMALL]


@pytest.mark.parametrize("kept_rules", [[], ["wallet/2"]])
async def test_a_version_entry_of_other_code_allows_no_replay_and_names_that_code(
    start_one, kept_rules
):
    third = wallet(3, same_commands_as=kept_rules)
    old = await start_one(wallet(1))
    await old.propose(b"1")
    await crash(old)
    tool = await start_one(keeping_the_rules(), CLIENT)
    await tool.switch_version()
    await crash(tool)

    with pytest.raises(StorageFormatError, match=r"(?s)version 'wallet/1'.*start 'wallet/2' once"):
        await start_one(third)

    await (await start_one(wallet(2))).stop()
    assert await rows(await start_one(third)) == [SMALL]


async def test_an_upgraded_directory_opens_although_its_newest_snapshot_is_damaged(tmp_path):
    async with node_of(wallet(1), tmp_path) as old:
        await old.propose(b"1")
        await old.take_snapshot()
        await old.propose(b"2")
        await crash(old)
    async with node_of(keeping_the_rules(), tmp_path) as new:
        newest = core_of(new).snapshotter.newest.snapshot
    (newest.directory / "state").write_text("damaged")

    async with node_of(wallet(2), tmp_path) as without_rules:
        assert await rows(without_rules) == [SMALL, [2, "wallet/1"]]


async def test_a_temporary_node_refuses_a_command_before_it_appends_it(start_one):
    old = await start_one(wallet(1))
    await old.propose(b"1")
    await old.stop()
    tool = await start_one(wallet(2), CLIENT)

    with pytest.raises(ConfigError, match="nothing was committed"):
        await tool.propose(b"2")

    assert await rows(tool) == [SMALL]
    assert tool.status().commit_index == 1
    await tool.stop()
    assert await rows(await start_one(wallet(2))) == [SMALL]


# Beside old nodes


@in_memory_and_on_disk
@pytest.mark.parametrize("has_commands", [False, True])
async def test_the_start_beside_an_old_host_is_refused(start, has_commands, survives):
    old = await start("old", wallet(1, survives))
    if has_commands:
        await old.propose(b"5000")

    with pytest.raises(StorageFormatError, match=r"would stop these hosts: old\."):
        await start("new", wallet(2, survives), accept=100)

    assert (await old.propose(b"5000")).succeeded
    assert await rows(await start("new", wallet(1, survives))) == await rows(old)


async def test_the_start_waits_for_the_final_snapshot_of_the_last_old_host(start):
    old = await start("old", wallet(1, generate_snapshot_data=slow("generate_snapshot_data", 30)))
    await old.propose(b"5000")
    stopping = asyncio.create_task(old.stop())
    await asyncio.sleep(1)

    assert await rows(await start("new", wallet(2))) == [LARGE]
    await stopping


@pytest.mark.parametrize("way_out", ["old code", "accept"])
async def test_the_last_old_host_cannot_publish_at_its_stop(start, way_out):
    first = await start("first", wallet(1))
    last = await start("last", wallet(1))
    await first.propose(b"1")
    await first.stop()
    await last.propose(b"5000")
    with patch.object(VirtualStore, "write_blob", AsyncMock(side_effect=CommitLogError("no"))):
        await last.stop()

    with pytest.raises(StorageFormatError, match="lacks the rules") as refused:
        await start("first", wallet(2))

    if way_out == "old code":
        await (await start("first", wallet(1))).stop()
        assert await rows(await start("first", wallet(2))) == [SMALL, LARGE]
    else:
        new = await start("first", wallet(2), accept=accepted_index(refused.value))
        assert await rows(new) == await rows(await start("last", wallet(2))) == [SMALL]


async def test_a_temporary_old_node_refuses_no_start_and_stops_at_the_version_entry(start):
    await (await start("host", wallet(1))).stop()
    client = await start("client", wallet(1), CLIENT)

    new = await start("host", wallet(2))

    assert (await versions_at(new))["log"] == "wallet/2"
    with pytest.raises(UpgradeRequiredError):
        await client.wait_stopped()


old_roles = pytest.mark.parametrize("role", [CLIENT, DEFAULT_ROLE], ids=["client", "host"])


@old_roles
async def test_an_old_command_during_the_check_refuses_the_start(start, role):
    async def send_old_command(_):
        if next(checks):  # the applier repeats the check at the old command
            return
        old = await start("old", wallet(1), role)
        await old.propose(b"5000")
        await crash(old)

    checks = itertools.count()
    await (await start("old", wallet(1))).stop()
    with (
        patch.object(Switch, "_refuse_without_old_rules", send_old_command),
        pytest.raises(StorageFormatError, match="lacks the rules"),
    ):
        await start("new", wallet(2))

    await (await start("old", wallet(1))).stop()
    assert await rows(await start("new", wallet(2))) == [LARGE]


@old_roles
async def test_the_old_code_publishes_a_command_just_before_the_version_entry(start, role):
    async def append_after_old_command(upgrade):
        if upgrade.versions.own == "wallet/1":
            return
        old = await start("old", wallet(1), role)
        log = upgrade._log
        log.store.is_deaf = True
        await old.propose(b"5000")

        entry = version_entry("wallet/1", "wallet/2")
        upgrade._proposer.submit(entry).add_done_callback(asyncio.Future.exception)
        await asyncio.sleep(0.01)
        log.store.is_deaf = False
        await append_entry(upgrade)

    append_entry = Upgrade._append_entry
    await (await start("old", wallet(1))).stop()

    with patch.object(Upgrade, "_append_entry", append_after_old_command):
        new = await start("new", wallet(2))

    assert await rows(new) == [LARGE]
