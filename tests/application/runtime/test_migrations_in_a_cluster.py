"""A migration holds the write lease for as long as it makes progress."""

from __future__ import annotations

import asyncio

import pytest
from application.runtime.contested_log import contested
from simulation import world
from support.applications import application_of
from support.polling import until_async

from dengine_sm import Machine, command, migration, query
from dengine_sm.application._runtime import write_lease

pytestmark = [pytest.mark.usefixtures("virtual_time"), pytest.mark.one_python]


class Old(Machine, data_name="Delays"):
    delays: list[int]

    @command
    def put(self, delays: list[int]) -> None:
        self.delays = delays


class New(Machine, data_name="Delays"):
    total: int = 0

    @migration("delays", fills="total")
    def add_up(self, old: int) -> None:
        world.sleep(old)
        self.total += old

    @query
    def sum(self) -> int:
        return self.total


async def roll_out(log, delays):
    """Let the old node write after the new node's check, stop it, and return the new node."""
    new = await log.cluster.start(New)
    await log.node.execute(Old.put, delays)
    await log.node.stop()
    return new


async def test_a_migration_that_makes_progress_outlasts_the_limit_of_a_lease(tmp_path):
    delay = int(write_lease.LONGEST_S / 2) + 1
    async with contested(tmp_path, Old) as log:
        new = await roll_out(log, [delay, delay])
        state = application_of(new).state

        await until_async(lambda: state.progress.turns, interval_s=0.1)
        await asyncio.sleep(1)
        assert state.progress.reserved_s == write_lease.MIGRATION_SILENCE_S

        await until_async(lambda: state.is_deployed or state.deploy_error, interval_s=1)
        assert await new.query(New.sum) == 2 * delay


async def test_a_migration_that_hangs_fails_the_deploy_and_frees_the_lease(tmp_path, caplog):
    async with contested(tmp_path, Old) as log:
        new = await roll_out(log, [200])
        state = application_of(new).state

        await until_async(lambda: state.deploy_error, timeout_s=60, interval_s=1)
        await until_async(lambda: not state.progress.turns, timeout_s=1)

        assert state.deploy_error == "ConversionFailed"
        assert "a migration has stopped making progress" in caplog.text
