"""An empty machine, engine, log or target with `__len__` is false, and exists all the same."""

import traceback

import pytest
from conformance.plugins.stores import Unsynced
from support.nodes import JournalEngine, put
from support.wallets import Wallet, node_of, wallet

from dengine_sm import Survives
from dengine_sm._tools import recover
from dengine_sm.errors import PluginError
from dengine_sm.kv import KeyValueStateMachine
from dengine_sm.log.shared import SharedLog
from dengine_sm.node._backup.targets import delete_many, list_from


@pytest.fixture
def empty():
    """Return a function that makes a class's instances false; no code may ask for their truth."""

    def length(_):
        asked.append(traceback.format_stack(limit=2)[0])
        return 0

    asked = []
    yield lambda cls: type(cls.__name__, (cls,), {"__len__": length})
    assert asked == []


async def test_an_empty_machine_is_flushed_before_the_log_is_purged(tmp_path, empty):
    def flush(self):
        flushed.append(self.last_applied().index)
        Wallet.flush(self)

    flushed = []
    async with node_of(empty(wallet(1, Survives.KILL, flush=flush)), tmp_path) as node:
        for _ in range(4):
            await node.propose(b"")
            await node.take_snapshot()

        assert 1 < node.status().first_index <= flushed[-1] + 1


async def test_an_empty_machine_keeps_its_newest_snapshot_and_replaces_a_deleted_one(
    tmp_path, empty
):
    async with node_of(empty(wallet(1, Survives.KILL)), tmp_path) as node:
        await node.propose(b"")
        await node.take_snapshot()
        [file] = tmp_path.glob("snapshots/0*/state")
        written = file.stat()

        await node.take_snapshot()

        assert file.stat().st_mtime_ns == written.st_mtime_ns
        file.unlink()
    assert file.exists()


async def test_recover_uses_the_empty_machine_that_it_is_given(tmp_path, empty):
    machine = empty(wallet(1))(tmp_path / "instance")
    async with node_of(machine, tmp_path / "data") as node:
        await node.propose(b"5")

    await recover.survey(node.config, machine)


async def test_the_loader_checks_an_empty_engine(tmp_path, empty):
    class Unordered(JournalEngine):
        def get(self, key):
            return super().get(key.rstrip(b"\0"))

    def create(directory):
        return KeyValueStateMachine(directory, empty(Unordered)(directory))

    with pytest.raises(PluginError, match=r"Unordered\.get\("):
        await node_of(create, tmp_path).start()


async def test_an_empty_shared_log_on_an_empty_store_serves(tmp_path, empty):
    log = empty(SharedLog)(tmp_path / "data/log", empty(Unsynced)(tmp_path / "log.db"))

    async with node_of("file", tmp_path / "data", log) as node:
        await put(node, 0, 2)
        await node.take_snapshot()
        await node.describe_log()

        assert await node.read(b"1") is not None


def test_the_optional_methods_of_an_empty_target_are_used(empty):
    class Target:
        def list_from(self, prefix, after):
            return [prefix + after]

        def delete_many(self, names):
            deleted.extend(names)

    deleted, target = [], empty(Target)()

    delete_many(target, ["a", "b"])

    assert (list_from(target, "log/", "1"), deleted) == (["log/1"], ["a", "b"])
