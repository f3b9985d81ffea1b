"""Replicas that differ raise an alarm, and are told to keep their data."""

from contextlib import AsyncExitStack, suppress

import pytest
from conformance.plugins.stores import Unsynced
from support.polling import until_async
from support.tallies import Tally

from dengine_sm import DEngineError, NodeBuilder, NodeConfig, StateDivergenceError
from dengine_sm.config import NodeSection
from dengine_sm.log.shared import SharedLog
from dengine_sm.node._versions.versions import Versions
from dengine_sm.server._monitoring import Monitoring


async def compare(nodes, logs):
    """Tell whether all nodes took part; one that still writes an earlier snapshot does not."""
    await until_async(lambda: not any(one._core.snapshotter._writing.locked() for one in nodes))
    index = (await nodes[0].propose(b"a")).index
    await logs[0].request_snapshot()
    await until_async(lambda: all(index in log._follower.decoder.marks for log in logs))
    marks = [log._follower.decoder.marks[index] for log in logs]

    def have_all_told():
        return all(len(mark.told) == len(logs) for mark in marks)

    await until_async(lambda: have_all_told() or any(mark.is_skipped for mark in marks))
    return have_all_told()


@pytest.fixture
async def compared(tmp_path):
    """Start a node for each step of a tally, and wait until all have compared a snapshot."""

    async def compared(*steps, formats=("tally/1",) * 3):
        nodes, logs = [], []
        for name, step, format in zip("abc", steps, formats, strict=False):
            declared = {"step": step, "snapshot_format": format}
            declared |= {"same_commands_as": formats, "readable_formats": formats}
            if format.startswith("kv/"):
                declared["has_key_value_commands"] = True
            logs.append(SharedLog(tmp_path / name / "log", Unsynced(tmp_path / "log.db")))
            builder = NodeBuilder(NodeConfig(NodeSection(name=name, data_dir=tmp_path / name)))
            builder.state_machine(type("Tally", (Tally,), declared)).commit_log(logs[-1])
            nodes.append(await stack.enter_async_context(builder.build()))
        await until_async(lambda: compare(nodes, logs))
        return nodes, logs

    async with AsyncExitStack() as stack:
        yield compared


@pytest.mark.slow
@pytest.mark.parametrize("steps", [(1, 2), (1, 2, 3)])
async def test_a_tie_raises_the_alarm_at_the_first_comparison(compared, steps, caplog):
    nodes, logs = await compared(*steps)

    for node in nodes:
        alarm = (await node.describe_log())["divergence"]
        assert all(f" {one.config.node.name} " in alarm for one in nodes)
        assert caplog.text.count(f"{alarm}. Keep every data directory") == len(nodes)
        assert alarm == node.status().divergence
        assert b"dengine_sm_diverged 1.0" in (await Monitoring(node)("GET", "/metrics", {}, b""))[2]

    with suppress(DEngineError):  # its node may stop before it has the answer
        await logs[0].request_snapshot()

    for node in nodes:
        with pytest.raises(StateDivergenceError, match=r"only right copy\. No state has a majo"):
            await node.wait_stopped()


async def test_a_majority_has_the_alarm_until_a_comparison_agrees(compared):
    (*majority, outvoted), logs = await compared(1, 1, 2)
    with pytest.raises(StateDivergenceError, match=r"only right copy.*do not delete it"):
        await outvoted.wait_stopped()
    assert "have diverged" in logs[0].divergence

    await until_async(lambda: compare(majority, logs[:2]))

    assert not logs[0].divergence


@pytest.mark.slow
async def test_an_outvoted_node_does_not_replace_its_state_by_the_others(compared, tmp_path):
    (*majority, outvoted), logs = await compared(1, 1, 2)
    with pytest.raises(StateDivergenceError):
        await outvoted.wait_stopped()
    await until_async(lambda: compare(majority, logs[:2]))
    await majority[0].take_snapshot()
    own = sorted(tmp_path.glob("c/snapshots/*"))

    with pytest.raises(StateDivergenceError, match=r"only right copy.*the file \.diverged"):
        await outvoted.start()

    assert sorted(tmp_path.glob("c/snapshots/*")) == own


@pytest.mark.slow
@pytest.mark.parametrize("formats", [("tally/1", "tally/2"), ("kv/3", "kv/4")])
async def test_snapshots_of_different_formats_are_not_compared(
    compared, formats, caplog, monkeypatch
):
    # Hosts of 0.15.0 take snapshots of their own version, whatever version the log has.
    monkeypatch.setattr(Versions, "current", property(lambda versions: versions.own))
    nodes, _ = await compared(1, 2, formats=formats)

    assert "divergence" not in await nodes[0].describe_log()
    assert "diverged" not in caplog.text
