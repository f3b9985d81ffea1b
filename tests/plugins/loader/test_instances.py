"""An instance of the whole contract gets the trial run when the node first resets it."""

import json

import pytest
from support.sums import Sum
from support.twenty_methods import Plain

from dengine_sm import LogId, NodeBuilder, NodeConfig, StorageError
from dengine_sm.config import NodeSection
from dengine_sm.errors import ContractViolationError, ProposalOutcomeUnknown, StorageLockedError

NO_DATA = "the entry had no data, like those that a node writes itself"


class Parses(Plain):
    async def apply_chunk(self, chunk):
        self.commands = [json.loads(entry.data) for entry in chunk]
        return await super().apply_chunk(chunk)


class Skips(Plain):
    async def apply_chunk(self, chunk):
        entries = [entry for entry in chunk if entry.data]
        return await super().apply_chunk(entries) if entries else []


class HasNoDisk(Plain):
    async def apply_chunk(self, chunk):
        raise StorageError("the disk is gone")


class ParsesCommands(Plain):
    async def apply_chunk(self, chunk):
        self.commands = [json.loads(entry.data) for entry in chunk if entry.data]
        return await super().apply_chunk(chunk)


class LoadsNothing(Plain):
    async def apply_snapshot_from_file(self, metadata, path):
        pass


class CannotSave(Plain):
    async def generate_snapshot_data(self, directory, last):
        raise RuntimeError("no paper")


class MakesUpAChecksum(Plain):
    async def generate_snapshot_data(self, directory, last):
        return b"checksum"


class NeverResets(Plain):
    async def reset(self):
        pass


@pytest.fixture
def builder(tmp_path):
    return NodeBuilder(NodeConfig(NodeSection(data_dir=tmp_path / "node")))


@pytest.fixture
def node_of(builder, tmp_path):
    return lambda cls: builder.state_machine(cls(tmp_path / "own")).build()


@pytest.mark.parametrize(
    ("cls", "expected"),
    [
        (Parses, NO_DATA),
        (Skips, NO_DATA),
        (LoadsNothing, "SNAP-2: last_applied() after a snapshot: expected 1:2, observed 0:0"),
        (CannotSave, "generate_snapshot_data: RuntimeError: no paper"),
        (MakesUpAChecksum, "SNAP-1: checksum"),
        (NeverResets, "reset: last_applied() afterwards: expected 0:0, observed 1:2"),
    ],
)
async def test_a_faulty_instance_does_not_start_and_the_data_stays(node_of, cls, expected):
    async with node_of(Plain) as node:
        index = (await node.propose(b"1")).index

    with pytest.raises(ContractViolationError) as raised:
        await node_of(cls).start()

    assert f"the state machine {cls.__name__!r} breaks the contract" in str(raised.value)
    assert expected in str(raised.value)
    assert f"({__file__}:" in str(raised.value)
    async with node_of(Plain) as node:
        assert node.status().last_applied.index >= index


async def test_the_trial_leaves_nothing_in_the_state(builder, tmp_path):
    async with builder.state_machine(Plain(tmp_path / "own")).build() as node:
        assert node.status().last_applied == LogId.ZERO


async def test_a_start_that_is_refused_does_not_touch_the_instance(builder, node_of, tmp_path):
    instance = Plain(tmp_path / "other")
    instance.last = LogId(1, 7)

    async with node_of(Plain):
        with pytest.raises(StorageLockedError):
            await builder.state_machine(instance).build().start()

    assert instance.last == LogId(1, 7)


async def test_the_caller_is_told_of_a_command_that_raises(node_of):
    node = node_of(ParsesCommands)

    async with node:
        with pytest.raises(ProposalOutcomeUnknown, match="REJECTED instead of raising"):
            await node.propose(b"{")

    with pytest.raises(json.JSONDecodeError):
        await node.wait_stopped()


async def test_a_failing_disk_is_no_mistake(node_of):
    with pytest.raises(StorageError, match=r"^the disk is gone$"):
        await node_of(HasNoDisk).start()


def test_an_object_with_four_methods_is_refused(node_of):
    with pytest.raises(ContractViolationError, match=r"Write Sum in place of Sum\(\.\.\.\)"):
        node_of(Sum)
