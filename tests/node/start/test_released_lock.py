"""A node releases its directory's lock, whichever of its parts fails to close."""

import inspect
import sqlite3

import pytest
from support.urls import Counter

from dengine_sm import NodeBuilder, NodeConfig, StorageError
from dengine_sm.application._deploy.coordinator import Deployer
from dengine_sm.config import NodeSection
from dengine_sm.files import DirectoryLock
from dengine_sm.log._embedded.writer import FileLog
from dengine_sm.node._backup.shipper import Shipper
from dengine_sm.node._core import NodeCore
from dengine_sm.node._start import steps
from dengine_sm.node._state.machine_manager import MachineManager

MALFORMED = sqlite3.DatabaseError("database disk image is malformed")


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    config = NodeConfig(NodeSection(data_dir=tmp_path_factory.mktemp("data")))
    return NodeBuilder(config).state_machine(Counter).build()


def fail_after(patch, owner, name):
    method = getattr(owner, name)

    def failing(*arguments, **options):
        method(*arguments, **options)
        raise MALFORMED

    async def failing_async(*arguments, **options):
        await method(*arguments, **options)
        raise MALFORMED

    patch.setattr(owner, name, failing_async if inspect.iscoroutinefunction(method) else failing)


async def require_released(node):
    assert not node.status().running
    with DirectoryLock(node.config.node.data_dir).held():
        pass
    async with node:
        assert node.status().running


@pytest.mark.parametrize("part", [Shipper, FileLog, MachineManager, Deployer])
async def test_a_failed_start_raises_its_own_error_and_releases_the_lock(node, part, monkeypatch):
    async def refuse(*_):
        raise StorageError("the cause")

    with monkeypatch.context() as patch:
        patch.setattr(steps, "_start_backup", refuse)
        fail_after(patch, part, "close")
        with pytest.raises(StorageError, match="the cause"):
            await node.start()

    await require_released(node)


async def test_a_failed_stop_releases_the_lock(node, monkeypatch):
    await node.start()

    with monkeypatch.context() as patch:
        fail_after(patch, NodeCore, "_drain")
        with pytest.raises(sqlite3.DatabaseError):
            await node.stop()

    await require_released(node)
