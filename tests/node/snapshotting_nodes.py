"""Starts nodes on a shared log in virtual time, and waits for their snapshots."""

from contextlib import AsyncExitStack

import pytest
from support.polling import until_async
from support.virtual_time import VirtualStore
from support.wallets import crash, node_of

from dengine_sm.log.shared import SharedLog
from dengine_sm.node._internal import core_of
from dengine_sm.node._role import Purpose, Role

FOR_EVER_S = 3600


class Prompt(VirtualStore):
    """Drops a node from the members when it closes, and not three seconds later."""

    name_announced = None

    async def announce(self, member):
        self.name_announced = member.name
        await super().announce(member)

    async def close(self):
        self.servers.members.pop(self.name_announced, None)
        await super().close()


@pytest.fixture
async def start(tmp_path):
    async def start(name, machine, *, is_shared=True, is_temporary=False, serves=False, **sections):
        store = Prompt(tmp_path / "log")
        log = SharedLog(tmp_path / name / "log", store, timeout_s=FOR_EVER_S)
        role = Role(purpose=Purpose.TEMPORARY if is_temporary else Purpose.HOST, is_service=serves)
        node = node_of(machine, tmp_path / name, log if is_shared else "embedded", role, **sections)
        stack.push_async_callback(crash, node)
        await node.start()
        return node

    async with AsyncExitStack() as stack:
        yield start


async def settled(node, index):
    snapshotter = core_of(node).snapshotter
    await until_async(
        lambda: snapshotter.newest.index >= index and not snapshotter._writing.locked()
    )


async def published(node):
    return [one.position.index for one in await core_of(node).log._manifest.published()]
