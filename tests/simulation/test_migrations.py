"""A migration keeps the write lease for as long as it makes progress, and no longer."""

import asyncio

import pytest
from simulation import world
from simulation.cluster import scenario

from dengine_sm import Machine, command, migration, query

pytestmark = pytest.mark.slow


class Old(Machine, data_name="Delays"):
    delays: list[int]

    @command
    def put(self, delays: list[int]) -> None:
        self.delays = delays


class New(Machine, data_name="Delays"):
    total: int = 0

    @migration("delays", fills="total")
    def add_up(self, old: int) -> None:
        assert old >= 0
        world.sleep(old)
        self.total += old

    @query
    def sum(self) -> int:
        return self.total


async def roll_out(cluster, delays, count=1):
    """Let an old host write after the new hosts' check, and stop it; return all hosts."""
    [old], new = await cluster.start(Old, 1), await cluster.start(New, count)
    await old.execute("put", delays)
    await old.stop()
    return old, *new


def state_of(host):
    return host.service.node._core.manager.machine.state


@scenario
async def test_a_slow_migration_outlasts_the_write_lease(cluster):
    _, new, _ = await roll_out(cluster, [20, 20], 2)

    await asyncio.sleep(50)

    assert await new.query("sum") == 40


@scenario
async def test_the_old_code_serves_again_after_a_migration_hangs(cluster):
    old, new = await roll_out(cluster, [500])

    async with asyncio.timeout(50):
        await asyncio.sleep(5)
        await old.start()
        await old.execute("put", [1])
    assert state_of(new).deploy_error == "ConversionFailed"

    await old.stop()
    await asyncio.sleep(10)
    assert await new.query("sum") == 1


@scenario
async def test_a_host_forgets_its_failure_when_another_has_migrated(cluster):
    old, first, second = await roll_out(cluster, [-1], 2)
    await asyncio.sleep(25)
    assert state_of(first).deploy_error and state_of(second).deploy_error
    await old.start()
    await old.execute("put", [1])

    await old.stop()

    async with asyncio.timeout(15):
        while not all(b"total" in state_of(one).schema_row for one in (first, second)):
            await asyncio.sleep(0.001)
    assert not (state_of(first).deploy_error or state_of(second).deploy_error)
