"""What an upgrade appends, which snapshots it takes or loads, and what the old hosts do."""

import asyncio
from contextlib import aclosing

import pytest
from node.snapshotting_nodes import Prompt, published
from node.watched_wallets import host as host
from node.watched_wallets import quick_node, source_of, watched
from support.polling import until_async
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
from dengine_sm.log._envelopes import Envelope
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


def unloadable(version):
    def load(self, path):
        raise KeyError("currency")

    return in_memory(version, load=load)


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
async def test_a_version_entry_with_an_unknown_outcome_ends_up_in_the_log_once(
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

    assert changes == [("wallet/1", "wallet/2")]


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


async def old_client(host, **members):
    """Start a temporary node of version 1, which publishes no snapshot before a version entry."""
    await crash(await host("service", in_memory(1)))
    return await old_host(host, machine=in_memory(1, **members), role=TOOL)


def never_replaying():
    """Return a version 2 that fails on any command of version 1."""

    def accepts(_, entry):
        assert entry.format == "wallet/2"
        return True

    return in_memory(2, accepts=accepts)


async def test_the_new_version_continues_from_the_last_state_of_the_old_one(host, monkeypatch):
    async def commit_after_the_rehearsal(log, after):
        await ask_for_snapshot(log, after)
        await old.propose(b"5000")

    old = await old_host(host)
    ask_for_snapshot = SharedLog.ask_for_snapshot
    monkeypatch.setattr(SharedLog, "ask_for_snapshot", commit_after_the_rehearsal)

    new = await host("new", never_replaying())

    assert await total(new) == 10_000
    assert await core_of(new).log.version_entries() == {2: Change("wallet/1", "wallet/2")}
    await core_of(old).stopped.wait()
    assert isinstance(core_of(old).failure, UpgradeRequiredError)


async def test_the_snapshot_of_an_old_host_that_stops_meanwhile_is_loaded(host, monkeypatch):
    async def stop_first(log, *arguments):
        await old.stop()
        return await is_any_alive(log, *arguments)

    old = await old_host(host)
    is_any_alive = SharedLog.is_any_alive
    monkeypatch.setattr(SharedLog, "is_any_alive", stop_first)

    assert await total(await host("new", never_replaying())) == 5000


async def test_a_failed_rehearsal_leaves_no_version_entry(host):
    old = await old_host(host, machine=in_memory(1, generate_snapshot_data=fail_to_save))

    with pytest.raises(SnapshotError, match="could try its load"):
        await host("new", never_replaying())

    assert await core_of(old).log.version_entries() == {}


async def test_a_replayed_state_gives_way_to_an_old_host_that_comes_back(host, monkeypatch):
    async def restart_first(log, format):
        monkeypatch.setattr(SharedLog, "name_version", name_version)
        await host("old", watched(1))
        await name_version(log, format)

    await crash(await old_host(host, machine=watched(1)))
    name_version = SharedLog.name_version
    monkeypatch.setattr(SharedLog, "name_version", restart_first)

    assert await total(await host("new", in_memory(2))) == 5000


async def test_a_second_upgrade_also_replays_nothing(host):
    await old_host(host)
    second = await host("second", in_memory(2, accepts=lambda *_: True))
    await second.propose(b"5000")

    assert await total(await host("third", in_memory(3))) == 10_000


@pytest.mark.parametrize("survives", [Survives.NOTHING, Survives.KILL])
async def test_a_failed_load_leaves_the_log_and_the_directory_to_the_old_version(host, survives):
    old = await old_host(host)

    with pytest.raises(StorageFormatError, match="currency"):
        await host("new", watched(2, survives, load=unloadable(2).load))

    await old.propose(b"1")
    assert await total(await host("new", watched(1, survives))) == 5001


async def test_without_live_hosts_the_replay_precedes_the_version_entry(host):
    def accepts(*_):
        raise KeyError("currency")

    await crash(await old_host(host))

    with pytest.raises(KeyError, match="currency"):
        await host("new", in_memory(2, accepts=accepts))

    assert await total(await host("new", in_memory(1))) == 5000


async def test_a_host_that_has_replayed_gives_its_state_to_the_others(host):
    await crash(await old_host(host, machine=watched(1)))

    replaying = await host("new", watched(2))
    stored = await host("old", watched(2))

    assert await rows(replaying) == await rows(stored) == []


async def test_a_host_with_the_whole_old_state_keeps_it_without_another_load(host):
    await old_host(host, machine=watched(1))
    stopped = await host("stopped", watched(1))
    await crash(stopped)

    upgraded = await host("stopped", watched(2))

    assert await total(upgraded) == 5000
    assert machine_of(upgraded).directory.name == "state-1"


async def test_a_temporary_node_hands_over_if_it_is_the_only_one(host):
    await crash(await host("service", in_memory(1)))
    await old_host(host, role=TOOL)

    new = await host("new", in_memory(2))

    assert await total(new) == 5000


async def test_a_temporary_node_leaves_the_handover_to_a_host(host):
    old = await old_host(host)
    tool = await host("tool", in_memory(1), TOOL)
    await crash(await host("new", watched(1)))

    async with core_of(old).manager.snapshotting:
        starting = asyncio.create_task(host("new", watched(2)))
        await core_of(tool).stopped.wait()

    assert core_of(tool).manager.snapshots.list() == []
    assert await total(await starting) == 5000


async def test_a_command_in_flight_at_an_upgrade_is_known_not_to_have_run(host):
    async def on_its_way(_):
        pass

    old = await old_host(host)
    session_id = int.from_bytes((await core_of(old).propose_envelope(Envelope.of(0, 0))).value)
    core_of(old).log.append = on_its_way
    late = asyncio.create_task(core_of(old).propose_envelope(Envelope.of(session_id, 1, b"1")))

    await host("new", in_memory(2))

    with pytest.raises(NotRunningError, match=r"needs the upgrade.*nothing changed"):
        await late


async def test_an_old_host_refuses_commands_while_it_saves_its_last_state(host):
    async def save(self, *arguments):
        if await core_of(old).log.version_entries():
            is_saving.set()
            await may_finish.wait()
        return await Wallet.generate_snapshot_data(self, *arguments)

    is_saving = asyncio.Event()
    may_finish = asyncio.Event()
    old = await old_host(host, machine=in_memory(1, generate_snapshot_data=save))
    await crash(await host("new", watched(1)))
    starting = asyncio.create_task(host("new", watched(2)))
    await is_saving.wait()
    await asyncio.sleep(1)

    with pytest.raises(NotRunningError, match="needs the upgrade"):
        await old.propose(b"1")
    with pytest.raises(NotRunningError, match="needs the upgrade"):
        await core_of(old).progress.wait_applied(99)

    may_finish.set()
    assert await total(await starting) == 5000


async def test_a_refused_version_entry_fails_the_start(host, monkeypatch):
    async def append(log, batch):
        if first_change(batch.commands) and not refused:
            refused.append(batch)
            batch.fail(CommitLogError("the store is full"))
        else:
            await real_append(log, batch)

    refused = []
    real_append = SharedLog.append
    monkeypatch.setattr(SharedLog, "append", append)
    old = await old_client(host)

    with pytest.raises(CommitLogError, match="the store is full"):
        await host("new", in_memory(2))

    assert (await old.propose(b"1")).succeeded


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


async def test_busy_old_hosts_are_asked_for_only_one_rehearsal(host, monkeypatch):
    async def commit_after_the_rehearsal(log, after):
        asked_after.append(after)
        await ask_for_snapshot(log, after)
        if len(asked_after) == 1:
            await old.propose(b"5000")

    async def name_slowly(log, format):
        await asyncio.sleep(5)  # so the applier meets the new command before the version entry
        await name_version(log, format)

    asked_after = []
    old = await old_host(host)
    name_version = SharedLog.name_version
    monkeypatch.setattr(SharedLog, "name_version", name_slowly)
    ask_for_snapshot = SharedLog.ask_for_snapshot
    monkeypatch.setattr(SharedLog, "ask_for_snapshot", commit_after_the_rehearsal)

    await host("new", never_replaying())

    assert asked_after == [0]


@pytest.mark.parametrize("is_old_alive", [False, True])
async def test_a_replay_of_several_chunks_looks_for_old_hosts_once(
    host, calls_of, appended, is_old_alive
):
    old = await old_client(host, generate_snapshot_data=fail_to_save)
    with pytest.raises(SnapshotError):
        await old.take_snapshot()  # its snapshot mark ends a chunk
    await old.propose(b"1")
    if not is_old_alive:
        await crash(old)
    roll_calls = calls_of("is_any_alive")

    new = await host("new", in_memory(2, accepts=lambda *_: True))

    assert await rows(new) == [[5000, "wallet/1"], [1, "wallet/1"]]
    assert len(roll_calls) == 1
    assert appended == [Change("wallet/1", "wallet/2")]


async def test_a_published_snapshot_that_does_not_load_causes_no_endless_rebuild(host):
    def load(self, path):
        raise SnapshotError("unknown layout")

    old = await host("old", in_memory(1))
    await old.propose(b"")
    await crash(old)
    new = await host("new", in_memory(2, has_reproducible_snapshots=False))
    await new.propose(b"1")

    with pytest.raises(StorageFormatError, match="unknown layout"):
        await host("edited", in_memory(2, has_reproducible_snapshots=False, load=load))

    assert await total(new) == 1


@pytest.mark.parametrize("new_hosts", [1, 2])
async def test_slow_new_hosts_share_one_rehearsal_and_one_version_entry(
    host, calls_of, appended, new_hosts
):
    async def save(self, *arguments):
        await may_finish.wait()
        return await Wallet.generate_snapshot_data(self, *arguments)

    async def apply_slowly(self, chunk):
        await asyncio.sleep(1)
        return await Wallet.apply_chunk(self, chunk)

    may_finish = asyncio.Event()
    await old_client(host, generate_snapshot_data=save)
    rehearsals = calls_of("ask_for_snapshot")
    waiting = calls_of("wait_for_handover")
    starts = []
    for number in range(new_hosts):
        starting = host(f"new-{number}", in_memory(2, apply_chunk=apply_slowly))
        starts.append(asyncio.create_task(starting))
        await until_async(lambda: len(waiting) == len(starts), interval_s=0.5)

    may_finish.set()
    await asyncio.gather(*starts)

    assert len(rehearsals) == 1
    assert appended == [Change("wallet/1", "wallet/2")]


async def test_a_repeated_version_entry_neither_delays_a_host_nor_replaces_the_next(host, calls_of):
    await old_host(host)
    second = await host("second", in_memory(2, accepts=lambda *_: True))
    await second.propose(b"5000")
    waiting = calls_of("wait_for_handover")
    batch = Batch()
    batch.add_many([version_entry("wallet/1", "wallet/2")]).cancel()

    await core_of(second).log.append(batch)
    await second.propose(b"5000")

    assert waiting == []
    assert await total(await host("third", in_memory(3))) == 15_000


async def test_no_handover_is_awaited_at_a_repeated_version_entry(host, monkeypatch):
    async def note_index(log, index, **options):
        awaited_at.append(index)
        await wait_for_handover(log, index, **options)

    await old_host(host)
    second = await host("second", in_memory(2, accepts=lambda *_: True))
    await second.propose(b"5000")
    batch = Batch()
    batch.add_many([version_entry("wallet/1", "wallet/2")]).cancel()
    await core_of(second).log.append(batch)
    await second.propose(b"5000")

    awaited_at = []
    wait_for_handover = SharedLog.wait_for_handover
    monkeypatch.setattr(SharedLog, "wait_for_handover", note_index)

    third = await host("third", in_memory(3))

    changes = await core_of(third).log.version_entries()
    assert {changes[index] for index in awaited_at} == {Change("wallet/2", "wallet/3")}
    assert await total(third) == 15_000


async def test_a_log_without_a_named_version_gets_the_old_one_before_the_entry(host, monkeypatch):
    async def name_nothing(*_):
        pass

    with monkeypatch.context() as as_release_0_4:
        as_release_0_4.setattr(SharedLog, "name_version", name_nothing)
        await crash(await host("new", in_memory(1)))
        await old_client(host, generate_snapshot_data=fail_to_save)

    new = await host("new", in_memory(2, accepts=lambda *_: True))

    assert core_of(new).log.named_version() == "wallet/1"


# An upgrade just after an outage of the log


def end_outage(monkeypatch):
    """Let all hosts find that their store answers again from now on; return that time."""
    now = asyncio.get_running_loop().time
    ended_s = now()
    monkeypatch.setattr(SharedLog, "reached_for_s", lambda _: now() - ended_s)
    return ended_s


async def test_an_old_host_that_rejoins_after_an_outage_prevents_a_replay(host, monkeypatch):
    await crash(await old_host(host))
    end_outage(monkeypatch)
    starting = asyncio.create_task(host("new", never_replaying()))
    await asyncio.sleep(REJOIN_S / 2)

    await host("old", in_memory(1))

    assert await total(await starting) == 5000


async def test_the_replay_begins_once_the_old_hosts_have_had_time_to_rejoin(host, monkeypatch):
    def accepts(*_):
        raise KeyError("the replay has begun")

    await crash(await old_host(host))
    ended_s = end_outage(monkeypatch)

    with pytest.raises(KeyError, match="the replay has begun"):
        await host("new", in_memory(2, accepts=accepts))

    waited_s = asyncio.get_running_loop().time() - ended_s
    assert REJOIN_S <= waited_s < REJOIN_S + 2
