"""A tool's node on a shared log commits only what it is asked to."""

from __future__ import annotations

import pytest
from support.applications import MINUTE, Inventory, program, rows_of
from support.shared_nodes import Cluster
from support.virtual_time import VirtualStore

from dengine_sm import CodeNotDeployed, ManualClock, NotRunningError
from dengine_sm._tools import purge
from dengine_sm.application._containers.layout import NODES, SCHEDULES, SCHEMA

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_time")]

BRANCH = program("""
    from dengine_sm import every
    from support.applications import Hold

    class Inventory(Machine, version=1):
        stock: dict[str, int]
        holds: dict[str, Hold]
        notes: int = 0

        @command
        def add(self, item: str) -> int:
            self.stock[item] += 1
            return self.stock[item]

        @command
        def release(self, order: str) -> None:
            self.stock.clear()

        @every(timedelta(seconds=1))
        @command
        def note(self) -> None:
            self.notes += 1
""").Inventory


async def test_a_temporary_node_neither_deploys_nor_runs_edited_code(tmp_path):
    clock = ManualClock()
    async with Cluster(tmp_path, VirtualStore) as cluster:
        service = await cluster.start(Inventory, clock=clock)
        await service.execute(Inventory.add, "tea", 5)
        await service.execute(Inventory.reserve, "order", "tea", 2, MINUTE)
        await service.stop()
        clock.advance(3600)

        temporary = await cluster.start(BRANCH, is_temporary=True, clock=clock)
        before = rows_of(temporary)
        with pytest.raises(CodeNotDeployed):
            await temporary.execute(BRANCH.add, "tea")
        with pytest.raises(CodeNotDeployed):
            await temporary.execute(BRANCH.note)

        after = rows_of(temporary)
        assert all(before.get(key) == after.get(key) for key in (NODES, SCHEDULES, SCHEMA))
        assert temporary._core.shared.node_name.encode() not in after[NODES]


SEAT = """
    class Seat(Machine):
        status: str = "held"

        @command
        def hold(self) -> None:
            self.call_at(self.now + timedelta(minutes=1), type(self).release)

        @command
        def release(self) -> None:
            self.status = "released"

        @command
        def buy(self) -> str:
            return self.status
"""


async def test_a_temporary_node_runs_no_timer_and_no_command_before_a_due_one(tmp_path):
    deployed = program(SEAT).Seat
    clock = ManualClock()
    async with Cluster(tmp_path, VirtualStore) as cluster:
        service = await cluster.start(deployed, clock=clock)
        await service.execute(deployed.hold)
        await service.stop()
        temporary = await cluster.start(deployed, is_temporary=True, clock=clock)
        assert await temporary.execute(deployed.buy) == "held"

        clock.advance(60)
        with pytest.raises(NotRunningError, match="a timer is due"):
            await temporary.execute(deployed.buy)
        await purge.purge(temporary)

        await cluster.start(deployed, clock=clock)
        assert await temporary.execute(deployed.buy) == "released"


async def test_a_temporary_node_does_not_begin_a_log(tmp_path):
    async with Cluster(tmp_path, VirtualStore) as cluster:
        temporary = await cluster.start(Inventory, is_temporary=True)
        with pytest.raises(NotRunningError, match="no node has deployed"):
            await temporary.execute(Inventory.add, "tea")
        await temporary.stop()
        assert temporary._core.log.last_log_id.index == 0


async def test_a_temporary_node_deletes_history_only_for_a_purge(tmp_path):
    async with Cluster(tmp_path, VirtualStore) as cluster:
        await cluster.start(Inventory)
        await cluster.nodes[0].stop()
        temporary = await cluster.start(Inventory, is_temporary=True)
        log = temporary._core.log
        log.store.members = lambda members=log.store.members: only(log.node_name, members)
        for _ in range(4):
            await temporary.execute(Inventory.add, "tea")
            await temporary.take_snapshot()
        assert len(await log._manifest.published()) == 4

        await purge.purge(temporary)
        assert len(await log._manifest.published()) <= 2


async def only(name, members):
    """Leave out the node that has stopped, which counts as a member for some seconds."""
    return [one for one in await members() if one.name == name]
