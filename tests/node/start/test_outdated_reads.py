"""A linearizable read is refused while the state may lack an acknowledged command."""

import asyncio
from pathlib import Path

import pytest

from dengine_sm import NodeBuilder, NodeConfig, NotRunningError
from dengine_sm.config import BackupSection, NodeSection, StateMachineSection
from dengine_sm.contract import ReadConsistency
from dengine_sm.kv import Put, encode_command
from dengine_sm.node._start import steps


def store_in(data_dir: Path, **sections):
    return NodeBuilder(NodeConfig(NodeSection(data_dir=data_dir), **sections)).build()


async def require_refusals(node, cause):
    assert node.immediate_get() is None
    assert node.entry_at_once(b"price") is None
    for read in node.read(b"price"), node.read_many([b"price", b"other"]), node.scan():
        with pytest.raises(NotRunningError, match=cause):
            await read


async def test_a_starting_node_refuses_reads_until_it_has_caught_up(tmp_path, monkeypatch):
    is_open, may_go_on, catch_up = asyncio.Event(), asyncio.Event(), steps._catch_up

    async def held(*arguments):
        is_open.set()
        await may_go_on.wait()
        await catch_up(*arguments)

    pytest.importorskip("dengine_sm_sqlite")  # its state is open before the replay
    async with store_in(tmp_path, state_machine=StateMachineSection("sqlite")) as node:
        await node.propose(encode_command(Put(b"price", b"20")))

    monkeypatch.setattr(steps, "_catch_up", held)
    starting = asyncio.create_task(node.start())
    await is_open.wait()
    try:
        await require_refusals(node, "is starting")
    finally:
        may_go_on.set()
        await starting

    assert await node.read(b"price") == b"20"
    await node.stop()


@pytest.fixture
def backup(tmp_path):
    (tmp_path / "backup").mkdir()
    return BackupSection(str(tmp_path / "backup"), interval_s=0.05, auto_restore=True)


@pytest.mark.slow
async def test_a_node_that_has_handed_its_backup_over_refuses_reads(tmp_path, backup):
    async with store_in(tmp_path / "old", backup=backup) as old:
        await old.propose(encode_command(Put(b"price", b"10")))

        async with store_in(tmp_path / "new", backup=backup) as new:
            await new.propose(encode_command(Put(b"price", b"20")))

            await require_refusals(old, "has lost its backup.*use that instance")
            assert await old.read(b"price", consistency=ReadConsistency.EVENTUAL) == b"10"
            assert await new.read(b"price") == b"20"
