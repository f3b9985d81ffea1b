"""The orders of operations in a start, a rebuild and a stop; most decide what survives a crash."""

import asyncio
import json
from contextlib import AsyncExitStack, suppress
from functools import partial

import pytest
from support.applications import Inventory
from support.polling import until_async
from support.virtual_time import VirtualStore
from support.wallets import Wallet, crash, node_of, rows, total, wallet

from dengine_sm import CorruptionError, DEngineError, LogId, SnapshotError, Survives
from dengine_sm.log.shared import SharedLog
from dengine_sm.node._internal import core_of, machine_of
from dengine_sm.node._snapshots.snapshotter import Snapshotter
from dengine_sm.node._state.data_directory import _read_record
from dengine_sm.node._state.session_table import SessionTable
from dengine_sm.node._upgrade import Upgrade
from dengine_sm.node._versions.replayed_answers import ANSWERS

in_virtual_time = pytest.mark.usefixtures("virtual_time")
on_disk = partial(wallet, survives=Survives.KILL, has_reproducible_snapshots=False)


def buffering(version):
    """Return a wallet that writes its file only when it is flushed, as CRASH-2 allows.

    Its `stop` writes nothing once `is_killed` is set.
    """

    def store(self, state):
        self.state = state

    def flush(self):
        self.last_applied()
        (self.directory / "state").write_text(json.dumps(self.state))

    def stop(self):
        if self.state is not None and not self.is_killed:
            self.flush()
        self.state = None

    def accepts(_, entry):
        return entry.format == "wallet/1" or int(entry.data) < 1000

    members = {"store": store, "flush": flush, "stop": stop, "accepts": accepts}
    earlier = [f"wallet/{one}" for one in range(1, version)]
    return on_disk(version, **members, same_commands_as=earlier, is_killed=False)


async def kill(node):
    machine_of(node).is_killed = True
    await crash(node)


async def start_until(step, machine, path, **settings):
    """Start a node, and kill it when it reaches a method, which `step` names with its class."""
    node = node_of(machine, path, **settings)

    def die(*_):
        machine_of(node).is_killed = True
        raise RuntimeError("killed")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(*step, die)
        with pytest.raises(RuntimeError, match="killed"):
            await node.start()


@pytest.fixture
async def host(tmp_path):
    """Return a function that builds a node of one shared log, with the directory of a name."""

    def host(name, machine):
        log = SharedLog(tmp_path / name / "log", VirtualStore(tmp_path / "log"))
        node = node_of(machine, tmp_path / name, log)
        stack.push_async_callback(crash, node)
        return node

    async with AsyncExitStack() as stack:
        yield host


# What survives a crash


async def test_a_state_is_recorded_as_open_before_its_machine_starts(tmp_path):
    def start(self):
        if self.directory.parent == tmp_path:
            records.append(_read_record(tmp_path))
        Wallet.start(self)

    records = []
    async with node_of(on_disk(1), tmp_path) as node:
        await node.propose(b"5")
    assert _read_record(tmp_path).was_closed

    async with node_of(on_disk(1, start=start), tmp_path):
        pass

    assert [record.was_closed for record in records] == [False]


async def test_a_state_is_flushed_before_its_sessions_are_recorded(tmp_path, caplog):
    async with node_of(buffering(1), tmp_path) as node:
        await node.propose_many([b"1", b"2"])
        await (await node.open_session()).propose(b"4")
        await kill(node)

    async with node_of(buffering(1), tmp_path) as node:
        assert await total(node) == 7

    assert "rebuilding the state" not in caplog.text


async def test_a_state_is_flushed_before_a_new_version_is_recorded(tmp_path):
    async with node_of(buffering(1), tmp_path) as node:
        await node.propose(b"5000")
        await kill(node)

    await start_until((Snapshotter, "require"), buffering(2), tmp_path)

    assert _read_record(tmp_path).format == "wallet/2"
    async with node_of(buffering(2), tmp_path) as node:
        assert await rows(node) == [[5000, "wallet/1"]]


async def test_a_stop_during_a_rebuild_leaves_the_old_state_open(tmp_path, monkeypatch):
    async def apply_chunk(self, chunk):
        if self is damaged:
            raise CorruptionError("page 7")
        if damaged is not None:
            is_replaying.set()
            await is_log_closed.wait()
        return await Wallet.apply_chunk(self, chunk)

    async def close():
        await close_log()
        is_log_closed.set()

    damaged, is_replaying, is_log_closed = None, asyncio.Event(), asyncio.Event()
    monkeypatch.setattr("dengine_sm.log._embedded.writer._READ_BLOCKS", 1)
    async with node_of(on_disk(1, apply_chunk=apply_chunk), tmp_path) as node:
        log = core_of(node).log
        close_log, log.close = log.close, close
        for _ in range(3):  # a replay reads each of these by itself
            await node.propose(b"1".ljust(1 << 20))
        damaged = machine_of(node)
        with suppress(DEngineError):
            await node.propose(b"1")
        await is_replaying.wait()

    assert core_of(node).failure is None
    record = _read_record(tmp_path)
    assert (record.name, record.was_closed) == (damaged.directory.name, False)


@in_virtual_time
async def test_nor_does_a_stop_while_the_rebuild_waits_for_its_snapshot(host, tmp_path, caplog):
    async def apply_chunk(self, chunk):
        if chunk[-1].data == b"13":
            core_of(node).log.store.is_cut = True
            raise CorruptionError("page 7")
        return await Wallet.apply_chunk(self, chunk)

    await (node := host("a", on_disk(1, apply_chunk=apply_chunk))).start()
    with suppress(DEngineError):
        await node.propose(b"13")
    await until_async(lambda: "rebuilding the state" in caplog.text)
    assert not core_of(node).manager.is_rebuilding

    await node.stop()

    assert core_of(node).failure is None
    assert not _read_record(tmp_path / "a").was_closed


# A start


@in_virtual_time
async def test_a_rebuild_at_a_start_does_not_let_reads_go_back(host, caplog):
    def stop(self):
        if self.directory == old.directory and self.state is not None:
            at_switch.append(machine_of(restarted).last_applied())
        Wallet.stop(self)

    await (first := host("a", on_disk(1))).start()
    await (other := host("b", on_disk(1))).start()
    await (await first.open_session()).propose(b"1")
    for _ in range(3):  # the log is purged past the sessions that the first host has saved
        await other.propose(b"1")
        await core_of(other).snapshotter.take(is_alone=True)
    last = await first.propose(b"1")
    old, at_switch = machine_of(first), []
    await crash(first)

    await (restarted := host("a", on_disk(1, stop=stop))).start()

    assert "rebuilding the state: its sessions end at" in caplog.text
    assert [applied.index for applied in at_switch] == [last.index]


async def test_an_accepted_replay_that_has_ended_early_leaves_no_state_to_reuse(tmp_path):
    async with node_of(buffering(1), tmp_path) as node:
        await node.propose_many([b"5000", b"7"])
        await kill(node)
    (tmp_path / ANSWERS).unlink()  # as after a power failure

    await start_until((Upgrade, "run"), on_disk(2), tmp_path, accept=2)

    async with node_of(on_disk(1), tmp_path) as node:
        assert await total(node) == 5007


async def test_the_sessions_catch_up_before_the_state_counts_as_applied(tmp_path, monkeypatch):
    def admit(table, *entries, admit=SessionTable.admit):
        applied_meanwhile.add(node.last_applied)
        return admit(table, *entries)

    async with node_of(on_disk(1), tmp_path) as node:
        await (await node.open_session()).propose(b"1")
        await crash(node)
    applied_meanwhile = set()
    monkeypatch.setattr(SessionTable, "admit", admit)

    node = node_of(on_disk(1), tmp_path)
    await node.start()
    await node.stop()

    assert applied_meanwhile == {LogId.ZERO}


# Snapshot marks


@in_virtual_time
async def test_a_machine_skips_the_snapshot_marks_before_its_evaluator_has_started(host):
    async def fail(*_):
        raise SnapshotError("no room")

    await (first := host("a", Inventory)).start()
    await first.execute(Inventory.add, "tea")
    machine_of(first).generate_snapshot_data = fail
    with pytest.raises(SnapshotError, match="no room"):
        await first.take_snapshot()
    await first.execute(Inventory.add, "tea")
    await first.stop()

    await (joining := host("b", Inventory)).start()
    await asyncio.sleep(10)

    assert joining.status().snapshot is None
    assert (await joining.take_snapshot()).last_included == joining.last_applied


@in_virtual_time
async def test_a_caller_asks_again_if_a_rebuild_has_passed_its_snapshot_mark(host):
    async def apply_chunk(self, chunk):
        if self is damaged:
            await has_fallen_behind.wait()
            raise CorruptionError("page 7")
        return await Wallet.apply_chunk(self, chunk)

    damaged, has_fallen_behind = None, asyncio.Event()
    await (asking := host("a", on_disk(1, apply_chunk=apply_chunk))).start()
    await (other := host("b", on_disk(1))).start()
    damaged = machine_of(asking)
    await other.propose(b"1")
    taking = asyncio.create_task(asking.take_snapshot())
    await until_async(lambda: other.status().snapshot)
    last = await other.propose(b"1")
    await other.take_snapshot()

    has_fallen_behind.set()

    taken = await asyncio.wait_for(taking, 30)
    assert taken.last_included.index == last.index
