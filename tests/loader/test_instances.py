"""An instance gets no trial run, so the node gives the loader's explanation when it fails."""

import inspect
import json

import pytest
from support.twenty_methods import Plain

from dengine_sm import NodeBuilder, NodeConfig, NotRunningError, StorageError
from dengine_sm.config import NodeSection
from dengine_sm.errors import ContractViolationError, ProposalOutcomeUnknown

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


@pytest.fixture
def node_of(tmp_path):
    builder = NodeBuilder(NodeConfig(NodeSection(data_dir=tmp_path / "node")))
    return lambda cls: builder.state_machine(cls(tmp_path / "own")).build()


async def error_of(node, command):
    async with node:
        with pytest.raises(ProposalOutcomeUnknown) as raised:
            await node.propose(command)

    return str(raised.value)


@pytest.mark.parametrize(
    ("cls", "command", "expected", "failure"),
    [
        (Parses, b"", NO_DATA, json.JSONDecodeError),
        (Parses, b"{", "Outcome.REJECTED instead of raising (APPLY-5)", json.JSONDecodeError),
        (Skips, b"", NO_DATA, ContractViolationError),
    ],
    ids=["raises without data", "raises for a command", "skips an entry"],
)
async def test_the_caller_is_told_the_mistake(node_of, cls, command, expected, failure):
    node = node_of(cls)

    text = await error_of(node, command)

    assert f"the state machine {cls.__name__!r} breaks the contract" in text
    assert expected in text
    assert f"({__file__}:" in text
    with pytest.raises(failure):
        await node.wait_stopped()


async def test_later_callers_and_the_next_start_are_told_too(node_of, caplog):
    node = node_of(Parses)
    line = inspect.getsourcelines(Parses.apply_chunk)[1] + 1
    await error_of(node, b"")

    with pytest.raises(NotRunningError, match=rf"JSONDecodeError: .*:{line}\); {NO_DATA}"):
        await node.propose(b"1")

    caplog.clear()
    with pytest.raises(json.JSONDecodeError, match=r"\(char 0\)$"):
        await node_of(Parses).start()
    assert NO_DATA in caplog.text


async def test_a_failing_disk_is_no_mistake(node_of):
    assert "contract" not in await error_of(node_of(HasNoDisk), b"1")
