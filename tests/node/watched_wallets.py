"""Wallets that note their starts and stops, and quick nodes that skip the loader's check."""

from contextlib import AsyncExitStack, aclosing

import pytest
from node.snapshotting_nodes import Prompt
from support.wallets import Wallet, crash, wallet

from dengine_sm import NodeBuilder, NodeConfig, Survives
from dengine_sm._base.system.clock import LogClock, SystemClock
from dengine_sm.config import NodeSection
from dengine_sm.entries import EntryBlock
from dengine_sm.log._abilities import LogAbilities
from dengine_sm.log._embedded.writer import FileLog
from dengine_sm.log.contract import Committed
from dengine_sm.log.shared import SharedLog
from dengine_sm.node._internal import build_as
from dengine_sm.node._role import DEFAULT_ROLE
from dengine_sm.node._state import chunks
from dengine_sm.node._state.data_directory import DataDirectory
from dengine_sm.node._state.machine_manager import MachineManager
from dengine_sm.plugins._loader.source import MachineSource
from dengine_sm.snapshots import SnapshotStore


def watched(version=1, survives=Survives.KILL, **members):
    """Return a wallet whose list `running` has the instances that are started and not stopped.

    `on_start` may raise to fail a start, after the instance was added to that list.
    """

    def start(self):
        self.running.append(self)
        self.on_start()
        Wallet.start(self)

    def stop(self):
        if self in self.running:
            self.running.remove(self)
        Wallet.stop(self)

    defaults = {"running": [], "start": start, "stop": stop, "on_start": lambda _: None}
    return wallet(version, survives, **(defaults | members))


def source_of(machine, name="wallet", **facts):
    """Return what the loader would give a node for a class, or for an instance."""
    if isinstance(machine, MachineSource):
        return machine
    if isinstance(machine, type):
        return MachineSource(name, machine, machine.survives, **facts)
    return MachineSource(name, lambda _: machine, machine.survives, is_one_instance=True, **facts)


def quick_node(machine, path, role=DEFAULT_ROLE, commit_log="embedded", accept=0, **sections):
    config = NodeConfig(node=NodeSection(data_dir=path, accept_replay_until=accept), **sections)
    return build_as(role, NodeBuilder(config).commit_log(commit_log), source_of(machine))


@pytest.fixture
async def host(tmp_path):
    """Return a function that starts a node of one shared log; it needs `virtual_time`."""

    async def host(name, machine, role=DEFAULT_ROLE, **sections):
        log = SharedLog(tmp_path / name / "log", Prompt(tmp_path / "log"))
        node = quick_node(machine, tmp_path / name, role, log, **sections)
        stack.push_async_callback(crash, node)
        await node.start()
        return node

    async with AsyncExitStack() as stack:
        yield host


@pytest.fixture
async def manager_of(tmp_path):
    """Return a function that makes an unopened `MachineManager` on `tmp_path`, without a node."""

    async def manager_of(machine):
        directory = DataDirectory(tmp_path)
        stack.callback(directory.close)
        directory.open(False)

        log = FileLog(directory.log)
        await log.open(LogClock(SystemClock()), is_new=directory.is_new)
        stack.push_async_callback(log.close)

        snapshots = SnapshotStore(directory.snapshots)
        snapshots.open()
        manager = MachineManager(source_of(machine), directory, snapshots, LogAbilities(log))
        stack.push_async_callback(manager.close, log.last_log_id, is_sound=False)
        return manager

    async with AsyncExitStack() as stack:
        yield manager_of


async def replay(manager, until):
    """Apply the log up to an index, as the applier would; the log must have no version entry."""
    first = manager.applied.index + 1
    async with aclosing(manager.log.follow(first)) as items:
        while (missing := until - manager.applied.index) > 0:
            item = await anext(items)
            if isinstance(item, Committed):
                await chunks.apply(manager, EntryBlock.of(item.entries[:missing]))
