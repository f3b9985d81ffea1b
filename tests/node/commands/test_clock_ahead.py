"""The warning that the time of the entries stands still."""

import pytest
from support.sums import Sum
from support.urls import url as url

from dengine_sm import NodeBuilder, NodeConfig
from dengine_sm._base.system.clock import JUMP_MS, LogClock, ManualClock
from dengine_sm.config import LogSection, NodeSection

DAY_MS = 86_400_000


class Dated(Sum):
    def apply(self, command):
        return b"%d" % self.entry.time_ms


@pytest.mark.parametrize("is_shared", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_a_node_warns_once_after_a_clock_was_ahead(tmp_path, caplog, url, is_shared):
    log = LogSection(url=url) if is_shared else LogSection()
    config, times = NodeConfig(NodeSection(data_dir=tmp_path / "data"), log=log), set()

    for clock in (ManualClock(3 * DAY_MS), ManualClock(DAY_MS)):
        async with NodeBuilder(config).state_machine(Dated).clock(clock).build() as node:
            times |= {int((await node.propose(b"date")).value) for _ in range(3)}

    (warning,) = [text for text in caplog.messages if "wall clock" in text]
    assert times == {3 * DAY_MS}
    assert "is 2 days, 0:00:00 behind" in warning
    assert "entry.elapsed_ms" in warning


@pytest.mark.parametrize(
    ("behind_ms", "count"),
    [([JUMP_MS], 0), ([DAY_MS, 1, DAY_MS], 1), ([DAY_MS, 0, DAY_MS], 2), ([1 << 62], 1)],
)
def test_each_standstill_that_is_more_than_skew_has_one_warning(caplog, behind_ms, count):
    clock = LogClock(source := ManualClock())
    clock.observe(1 << 62, 0)

    for one in behind_ms:
        source.set_wall((1 << 62) - one)
        clock.stamp()

    assert len(caplog.messages) == count
