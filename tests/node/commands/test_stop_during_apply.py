"""A node stops while it applies a command whose caller has given up."""

import asyncio
import threading

import pytest
from support.polling import until_async

from dengine_sm import NodeBuilder, NodeConfig, SimpleStateMachine
from dengine_sm.config import NodeSection
from dengine_sm.node._internal import core_of


@pytest.mark.parametrize("commands", [1, 2])
async def test_a_stop_ends_once_the_running_apply_returns(tmp_path, commands):
    applied, may_return = [], threading.Event()

    class Slow(SimpleStateMachine):
        snapshot_format = "slow/1"
        count = 0

        def apply(self, command):
            applied.append(command)
            may_return.wait(60)
            self.count += 1

        def query(self, query):
            return b"%d" % self.count

        def save(self, path):
            path.write_text(str(self.count))

        def load(self, path):
            self.count = int(path.read_text())

    build = NodeBuilder(NodeConfig(NodeSection(data_dir=tmp_path))).state_machine(Slow).build
    await (node := build()).start()
    log = core_of(node).log
    for _ in range(commands):
        last, call = log.last_log_id, asyncio.ensure_future(node.propose(b"slow"))
        await until_async(lambda last=last: applied and log.last_log_id > last, timeout_s=20)
        call.cancel()

    stopping = asyncio.create_task(node.stop())
    await until_async(lambda: log._fd < 0, timeout_s=20)
    may_return.set()
    await until_async(stopping.done, timeout_s=20)

    assert applied == [b"slow"]
    async with build() as node:
        assert await node.query_bytes(b"") == b"%d" % commands
