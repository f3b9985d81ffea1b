"""What code without the old rules appends and loads at its start, and what old nodes then do."""

import asyncio
from contextlib import aclosing

import pytest
from node.snapshotting_nodes import Prompt, published
from node.watched_wallets import host as host
from node.watched_wallets import quick_node, source_of, watched
from support.wallets import Wallet, crash, rows, total

from dengine_sm import (
    Node,
    NodeConfig,
    NotRunningError,
    ProposalOutcomeUnknown,
    SnapshotError,
    Survives,
)
from dengine_sm._base.system.clock import SystemClock
from dengine_sm.config import NodeSection
from dengine_sm.errors import CommitLogError, StorageFormatError, UpgradeRequiredError
from dengine_sm.log._outage import REJOIN_S
from dengine_sm.log._version_entries import Change, change_in, first_change, version_entry
from dengine_sm.log.contract import Batch
from dengine_sm.log.shared import SharedLog
from dengine_sm.node._commands.proposer import Proposer
from dengine_sm.node._internal import core_of, machine_of
from dengine_sm.node._role import Purpose, Role

pytestmark = pytest.mark.usefixtures("virtual_time")

SERVICE = Role()
TOOL = Role(purpose=Purpose.TEMPORARY)


def in_memory(version, **members):
    return watched(version, Survives.NOTHING, **members)


async def fail_to_save(*_):
    raise SnapshotError("no room")


def snapshot_of(node):
    snapshot = node.status().snapshot
    return snapshot and (snapshot.format, snapshot.last_included.index)


async def live(machine, path, *commands):
    """Run a node on the embedded log, and end it without a final snapshot."""
    async with quick_node(machine, path) as node:
        for command in commands:
            await node.propose(command)
        await crash(node)


# The embedded log


async def test_an_upgrade_appends_one_entry_and_a_restart_none(tmp_path):
    await live(watched(1), tmp_path, b"1")

    for _ in range(2):
        async with quick_node(watched(2), tmp_path) as node:
            assert node.last_applied.index == 2
            assert snapshot_of(node) == ("wallet/2", 2)


@pytest.mark.parametrize("has_old_snapshot", [False, True])
async def test_the_next_start_takes_the_missing_snapshot_at_a_new_entry(tmp_path, has_old_snapshot):
    async with quick_node(watched(1), tmp_path) as node:
        await node.propose(b"1")
        if has_old_snapshot:
            await node.take_snapshot()
    await live(watched(2, generate_snapshot_data=fail_to_save), tmp_path)

    async with quick_node(watched(2), tmp_path) as node:
        assert snapshot_of(node) == ("wallet/2", 3)


@pytest.mark.parametrize(("version", "commands"), [(1, [b"1"]), (2, [])])
async def test_a_log_that_was_never_upgraded_needs_no_snapshot(tmp_path, version, commands):
    await live(watched(version), tmp_path, *commands)

    async with quick_node(watched(version), tmp_path) as node:
        assert node.last_applied.index == len(commands)
        assert snapshot_of(node) is None


@pytest.mark.parametrize("is_committed", [False, True])
async def test_a_version_entry_with_an_unknown_outcome_still_changes_the_version(
    tmp_path, monkeypatch, is_committed
):
    async def lose_answer(proposer, command):
        monkeypatch.setattr(Proposer, "propose", propose)
        if is_committed:
            proposals.append(asyncio.ensure_future(proposer.propose(command)))
            await asyncio.sleep(0)
        raise ProposalOutcomeUnknown("no answer")

    proposals = []
    propose = Proposer.propose
    await live(watched(1), tmp_path, b"1")
    monkeypatch.setattr(Proposer, "propose", lose_answer)

    async with quick_node(watched(2), tmp_path) as node:
        await asyncio.gather(*proposals)
        changes = await changes_in(node)
        assert await rows(node) == [[1, "wallet/1"]]

    # An entry that was still on its way is repeated, which has no effect.
    assert set(changes) == {("wallet/1", "wallet/2")}


async def changes_in(node):
    changes = []
    async with aclosing(core_of(node).log.follow(1)) as items:
        async for item in items:
            changes += [change[:2] for change in map(change_in, item.entries.payloads) if change]
            if item.entries.last_id == node.last_applied:
                break
    return changes


# A shared log


async def old_host(host, name="old", machine=None, role=SERVICE):
    """Start a host of version 1, and commit an amount that a replay by version 2 would reject."""
    node = await host(name, machine or in_memory(1), role)
    await node.propose(b"5000")
    return node


def never_replaying():
    """Return a version 2 that fails on any command of version 1."""

    def accepts(_, entry):
        assert entry.format == "wallet/2"
        return True

    return in_memory(2, accepts=accepts)


async def test_the_snapshot_of_an_old_host_that_stops_meanwhile_is_loaded(host, monkeypatch):
    async def stop_first(log, *arguments):
        await old.stop()
        return await is_any_alive(log, *arguments)

    old = await old_host(host)
    is_any_alive = SharedLog.is_any_alive
    monkeypatch.setattr(SharedLog, "is_any_alive", stop_first)

    assert await total(await host("new", never_replaying())) == 5000


async def test_a_second_upgrade_also_replays_nothing(host):
    await (await old_host(host)).stop()
    second = await host("second", in_memory(2, accepts=lambda *_: True))
    await second.propose(b"5000")
    await second.stop()

    assert await total(await host("third", in_memory(3))) == 10_000


async def test_an_accepted_replay_precedes_the_version_entry(host):
    def accepts(*_):
        raise KeyError("currency")

    await crash(await old_host(host))

    with pytest.raises(KeyError, match="currency"):
        await host("new", in_memory(2, accepts=accepts), accept=1)

    assert await total(await host("new", in_memory(1))) == 5000


async def test_a_host_that_has_replayed_gives_its_state_to_the_others(host):
    await crash(await old_host(host, machine=watched(1)))

    replaying = await host("new", watched(2), accept=1)
    stored = await host("old", watched(2))

    assert await rows(replaying) == await rows(stored) == []


async def test_a_host_with_the_whole_old_state_keeps_it_without_a_load(host):
    await crash(await old_host(host, machine=watched(1)))

    upgraded = await host("old", watched(2))

    assert await total(upgraded) == 5000
    assert machine_of(upgraded).directory.name == "state-1"


async def test_a_refused_version_entry_fails_the_start(host, monkeypatch):
    async def append(log, batch):
        if first_change(batch.commands):
            batch.fail(CommitLogError("the store is full"))
        else:
            await real_append(log, batch)

    real_append = SharedLog.append
    monkeypatch.setattr(SharedLog, "append", append)
    await (await old_host(host)).stop()

    with pytest.raises(CommitLogError, match="the store is full"):
        await host("new", in_memory(2))

    assert await total(await host("old", in_memory(1))) == 5000


async def test_another_machine_records_no_version(host, tmp_path, caplog):
    old = await old_host(host)
    log = SharedLog(tmp_path / "other" / "log", Prompt(tmp_path / "log"))
    config = NodeConfig(NodeSection(data_dir=tmp_path / "other"))
    other = Node(source_of(in_memory(1, snapshot_format="purse/1")), log, config, SystemClock())

    async with other:
        assert (await other.propose(b"1")).succeeded

    assert "begun by another state machine" in caplog.text
    assert (await old.propose(b"1")).succeeded
    assert await published(old) == []


async def test_an_older_version_does_not_join_a_log_without_entries(host):
    await host("new", in_memory(2))

    with pytest.raises(UpgradeRequiredError):
        await host("old", in_memory(1))


async def test_a_version_that_release_0_4_has_raised_is_not_recorded_again(host):
    old = await old_host(host)
    await old.stop()
    directory = core_of(old).directory
    directory.use_state(directory.state, "wallet", "wallet/2", opened_by="wallet/2")

    new = await host("old", in_memory(2))

    assert await total(new) == 5000
    assert await core_of(new).log.version_entries() == {}


async def test_a_log_without_a_named_version_gets_the_old_one_before_the_entry(host, monkeypatch):
    async def name_nothing(*_):
        pass

    with monkeypatch.context() as as_release_0_4:
        as_release_0_4.setattr(SharedLog, "name_version", name_nothing)
        await crash(await old_host(host, machine=watched(1)))

    new = await host("old", watched(2))

    assert core_of(new).log.named_version() == "wallet/1"


# Old nodes that the new host has not seen


async def append_entry(node):
    """Append the entry of a host of version 2, which has overlooked this node and was killed."""
    batch = Batch()
    batch.add_many([version_entry("wallet/1", "wallet/2")]).cancel()
    await core_of(node).log.append(batch)


@pytest.fixture
async def saving_host(host):
    """Return an old host that saves at the version entry, and the event that lets it finish."""

    async def save(self, directory, last_included):
        if last_included.index:
            is_saving.set()
            await may_finish.wait()
        return await Wallet.generate_snapshot_data(self, directory, last_included)

    is_saving = asyncio.Event()
    may_finish = asyncio.Event()
    old = await old_host(host, machine=in_memory(1, generate_snapshot_data=save))
    await append_entry(old)
    await is_saving.wait()
    yield old, may_finish
    may_finish.set()


@pytest.mark.parametrize("role", [SERVICE, TOOL], ids=["host", "lone temporary node"])
async def test_old_code_publishes_its_state_at_the_entry_and_stops(host, role):
    await crash(await host("service", in_memory(1)))
    old = await old_host(host, role=role)

    await append_entry(old)

    with pytest.raises(UpgradeRequiredError):
        await old.wait_stopped()
    assert await total(await host("new", never_replaying())) == 5000


async def test_a_temporary_node_leaves_that_snapshot_to_a_host(host):
    old = await old_host(host)
    tool = await host("tool", in_memory(1), TOOL)

    async with core_of(old).manager.snapshotting:
        await append_entry(tool)
        await core_of(tool).stopped.wait()

    assert core_of(tool).manager.snapshots.list() == []
    assert await total(await host("new", never_replaying())) == 5000


async def test_a_new_host_waits_while_the_old_one_saves_its_last_state(host, saving_host):
    _, may_finish = saving_host
    starting = asyncio.create_task(host("new", never_replaying()))
    await asyncio.sleep(70)
    assert not starting.done()

    may_finish.set()

    assert await total(await starting) == 5000


async def test_an_old_host_refuses_commands_while_it_saves_its_last_state(host, saving_host):
    old, may_finish = saving_host
    await asyncio.sleep(1)

    with pytest.raises(NotRunningError, match="needs the upgrade"):
        await asyncio.wait_for(old.propose(b"1"), 10)

    may_finish.set()
    assert await total(await host("new", never_replaying())) == 5000


async def test_a_new_host_replays_if_the_old_one_dies_at_the_entry(host, saving_host):
    old, _ = saving_host
    starting = asyncio.create_task(host("new", in_memory(2, accepts=lambda *_: True)))
    await asyncio.sleep(5)

    await core_of(old).log.close()

    assert await rows(await starting) == [[5000, "wallet/1"]]


async def test_a_published_snapshot_that_does_not_load_causes_no_endless_rebuild(host, saving_host):
    def load(self, path):
        if "5000" in path.read_text():
            raise SnapshotError("unknown layout")
        return Wallet.load(self, path)

    _, may_finish = saving_host
    starting = asyncio.create_task(host("new", in_memory(2, load=load)))
    await asyncio.sleep(5)
    may_finish.set()

    with pytest.raises(StorageFormatError, match="unknown layout"):
        await starting

    assert await total(await host("new", never_replaying())) == 5000


# What an upgrade does only once


@pytest.fixture
def calls_of(monkeypatch):
    """Return a function that gives a list with an item for each call of a log's method."""

    def calls_of(name):
        async def noting(log, *arguments, **options):
            callers.append(log)
            return await method(log, *arguments, **options)

        callers = []
        method = getattr(SharedLog, name)
        monkeypatch.setattr(SharedLog, name, noting)
        return callers

    return calls_of


@pytest.fixture
def appended(monkeypatch):
    """Return a list of the changes of version that any host appends."""

    async def append(log, batch):
        changes.extend(filter(None, map(change_in, batch.commands)))
        await real_append(log, batch)

    changes = []
    real_append = SharedLog.append
    monkeypatch.setattr(SharedLog, "append", append)
    return changes


async def test_a_replay_of_several_chunks_looks_for_old_hosts_once(host, calls_of, appended):
    old = await old_host(host, machine=in_memory(1, generate_snapshot_data=fail_to_save))
    with pytest.raises(SnapshotError):
        await old.take_snapshot()  # its snapshot mark ends a chunk
    await old.propose(b"1")
    await crash(old)
    searches = calls_of("hosts_saving_within")

    new = await host("new", in_memory(2, accepts=lambda *_: True), accept=2)

    assert await rows(new) == [[5000, "wallet/1"], [1, "wallet/1"]]
    assert len(searches) == 1
    assert appended == [Change("wallet/1", "wallet/2")]


async def test_a_repeated_version_entry_neither_stops_a_host_nor_replaces_the_next(host):
    await (await old_host(host)).stop()
    second = await host("second", in_memory(2, accepts=lambda *_: True))
    await second.propose(b"5000")

    await append_entry(second)

    await second.propose(b"5000")
    assert not core_of(second).conversions.is_pending
    await second.stop()
    third = await host("third", in_memory(3))
    assert (await total(third), snapshot_of(third)[0]) == (15_000, "wallet/3")


# An upgrade just after an outage of the log


def end_outage(monkeypatch):
    """Let all hosts find that their store answers again from now on; return that time."""
    now = asyncio.get_running_loop().time
    ended_s = now()
    monkeypatch.setattr(SharedLog, "reached_for_s", lambda _: now() - ended_s)
    return ended_s


async def test_an_old_host_that_rejoins_after_an_outage_refuses_the_start(host, monkeypatch):
    await (await old_host(host)).stop()
    end_outage(monkeypatch)
    starting = asyncio.create_task(host("new", never_replaying()))
    await asyncio.sleep(REJOIN_S / 2)

    old = await host("old", in_memory(1))

    with pytest.raises(StorageFormatError, match="would stop these hosts"):
        await starting
    assert (await old.propose(b"1")).succeeded


async def test_the_upgrade_begins_once_the_old_hosts_have_had_time_to_rejoin(host, monkeypatch):
    await (await old_host(host)).stop()
    ended_s = end_outage(monkeypatch)

    await host("new", never_replaying())

    waited_s = asyncio.get_running_loop().time() - ended_s
    assert REJOIN_S <= waited_s < REJOIN_S + 2
