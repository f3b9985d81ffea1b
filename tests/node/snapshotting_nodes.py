"""Starts nodes on a shared log with short polls, and waits for their snapshots."""

from contextlib import AsyncExitStack

import pytest
from conformance.stores import Unsynced
from support.polling import until_async
from support.wallets import crash, node_of

from dengine_sm.log.shared import SharedLog
from dengine_sm.node._internal import core_of
from dengine_sm.node._role import Role

FOR_EVER_S = 3600


class Prompt(Unsynced):
    """Drops a node from the members when it closes, which spares the tests three seconds."""

    name_announced = None

    async def announce(self, member):
        self.name_announced = member.name
        await super().announce(member)

    async def close(self):
        if name := self.name_announced:
            await self.sql("DELETE FROM members WHERE name = ?", name)
        await super().close()


@pytest.fixture(autouse=True)
def _short_polls(monkeypatch):
    for name in (
        "node._snapshots.schedule._POLL_S",
        "node._snapshots.turns._POLL_S",
        "log._membership._BEAT_S",
    ):
        monkeypatch.setattr(f"dengine_sm.{name}", 0.02)


@pytest.fixture
async def start(tmp_path):
    async def start(name, machine, *, is_shared=True, is_temporary=False, serves=False, **sections):
        store = Prompt(tmp_path / "log.db")
        log = SharedLog(tmp_path / name / "log", store, timeout_s=FOR_EVER_S)
        role = Role(is_temporary=is_temporary, is_service=serves)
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
