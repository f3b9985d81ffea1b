"""Replicas that differ raise an alarm, and are told to keep their data."""

from contextlib import AsyncExitStack

import pytest
from conformance.stores import Unsynced
from conformance.test_optional import Tally
from support.polling import until_async

from dengine_sm import NodeBuilder, NodeConfig, StateDivergenceError
from dengine_sm.config import NodeSection
from dengine_sm.log.shared import SharedLog


@pytest.fixture
async def compared(tmp_path):
    """Start a node for each step of a tally, and wait until all have compared a snapshot."""

    async def compared(*steps, formats=("tally/1",) * 3):
        nodes, logs = [], []
        for name, step, format in zip("abc", steps, formats, strict=False):
            declared = {"step": step, "snapshot_format": format}
            declared |= {"same_commands_as": formats, "readable_formats": formats}
            logs.append(SharedLog(tmp_path / name / "log", Unsynced(tmp_path / "log.db")))
            builder = NodeBuilder(NodeConfig(NodeSection(name=name, data_dir=tmp_path / name)))
            builder.state_machine(type("Tally", (Tally,), declared)).commit_log(logs[-1])
            nodes.append(await stack.enter_async_context(builder.build()))
        index = (await nodes[0].propose(b"a")).index
        await logs[0].request_snapshot()

        def has_compared(log):
            return (mark := log._decoder.marks.get(index)) and len(mark.told) == len(steps)

        await until_async(lambda: all(map(has_compared, logs)))
        return nodes, logs

    async with AsyncExitStack() as stack:
        yield compared


@pytest.mark.parametrize("steps", [(1, 2), (1, 2, 3)])
async def test_a_tie_raises_the_alarm_at_the_first_comparison(compared, steps, caplog):
    nodes, logs = await compared(*steps)

    for node in nodes:
        alarm = (await node.describe_log())["divergence"]
        assert all(log.node_name in alarm for log in logs)
        assert caplog.text.count(f"{alarm}. Keep every data directory") == len(nodes)


async def test_a_majority_has_the_alarm_until_a_comparison_agrees(compared):
    (first, _, outvoted), logs = await compared(1, 1, 2)
    with pytest.raises(StateDivergenceError):
        await outvoted.wait_stopped()
    assert "have diverged" in logs[0].divergence

    await first.propose(b"a")
    await first.take_snapshot()

    await until_async(lambda: not logs[0].divergence)


@pytest.mark.parametrize("formats", [("tally/1", "tally/2"), ("kv/3", "kv/4")])
async def test_snapshots_of_different_formats_are_not_compared(compared, formats, caplog):
    nodes, _ = await compared(1, 2, formats=formats)

    assert "divergence" not in await nodes[0].describe_log()
    assert "diverged" not in caplog.text
