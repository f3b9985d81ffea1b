"""The status of a URL has the alarm that a running node has."""

import uuid

import pytest
from support.cli import cli_async
from support.polling import until_async
from support.postgres import postgres_dsn  # noqa: F401 - a fixture
from support.tallies import Tally

from dengine_sm import Machine, NodeBuilder, NodeConfig, command
from dengine_sm.config import LogSection, NodeSection
from dengine_sm.kv import Put, encode_command
from dengine_sm.log._records import pack_state


class Counter(Machine):
    count: int = 0

    @command
    def add(self) -> None:
        self.count += 1


WRITES = {
    Counter: lambda node: node.execute(Counter.add),
    "file": lambda node: node.propose(encode_command(Put(b"key", b"value"))),
    Tally: lambda node: node.propose(b"a"),
}


@pytest.mark.slow
@pytest.mark.parametrize("machine", WRITES)
async def test_a_divergence_before_the_newest_snapshot_is_shown(machine, postgres_dsn, tmp_path):  # noqa: F811 - the fixture
    url = f"{postgres_dsn}?schema=log_{uuid.uuid4().hex}"
    config = NodeConfig(NodeSection(data_dir=tmp_path), log=LogSection(url=url))
    async with NodeBuilder(config).state_machine(machine).build() as node:
        follower = node._core.log._follower

        async def is_published(index):
            published = await node._core.log._client.manifest.published()
            return index in [one.metadata.last_included.index for one in published]

        async def publish_a_snapshot():
            await WRITES[machine](node)
            index = (await node.take_snapshot()).last_included.index
            await until_async(lambda: is_published(index))
            return index

        index = await publish_a_snapshot()
        own = follower.decoder.marks[index].checksum
        await follower.tell(pack_state("agrees", index, own))
        await follower.tell(pack_state("differs", index, bytes(32) + own[32:]))
        await publish_a_snapshot()
        alarm = node.status().divergence

    assert "differs 000000000000" in alarm
    assert alarm in (await cli_async("status", "--target", url)).stdout
