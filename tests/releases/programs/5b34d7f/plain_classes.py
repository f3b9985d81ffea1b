"""A class without a base runs under `connect`, on a node, and for the command line."""

import asyncio
import functools
from pathlib import Path

from common import cli
from meter import Meter
from scripts import has, raises

from dengine_sm import NodeBuilder, NodeConfig, PlainStateMachine, PluginError, Rejected, connect
from dengine_sm.config import NodeSection


class Scaled(Meter):
    def __init__(self, directory, factor=2):
        super().__init__()
        assert directory.is_dir()
        self.factor = factor

    def flush(self):
        raise SystemExit("the node has called a method that is not one of the four")

    start = stop = close = reset = flush


async def on_a_node():
    builder = NodeBuilder(NodeConfig(NodeSection(data_dir=Path("node"))))
    async with builder.state_machine(functools.partial(Scaled, factor=3)).build() as node:
        assert (await node.propose(b"2")).value == b"6"
        assert node.status().ready is True
    assert node.status().ready is False


assert isinstance(Meter(), PlainStateMachine) and not isinstance(object(), PlainStateMachine)
asyncio.run(on_a_node())
for total in (b"4", b"8"):
    with connect(Meter, "data/").serve() as meter:
        assert meter.execute(b"4") == total
        assert raises(Rejected, meter.execute, b"four").value == b"expected an amount"
        has(meter.status(), ready=True, problem=None)
        assert "dengine_sm_log_used_ratio" in meter.metrics()
assert cli("query", "all", "--target", "./data", "--machine", "meter:Meter").strip() == "[4, 4]"

without_format = type("WithoutFormat", (Meter,), {"snapshot_format": ""})
raises(PluginError, lambda: connect(without_format, "other/").serve())
