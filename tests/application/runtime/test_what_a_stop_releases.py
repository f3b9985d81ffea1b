"""A stopped node of a `Machine` leaves no thread, file or task behind."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress

import pytest
from application.runtime.contested_log import contested, runs
from simulation import world
from support.applications import Inventory
from support.polling import until_async
from support.wallets import crash

from dengine_sm import command
from dengine_sm.application._node_side.commit_loop import _THREAD

pytestmark = pytest.mark.usefixtures("virtual_time")


def evaluating_threads():
    return [thread for thread in world.current().world.threads if thread.name == _THREAD]


async def test_a_stop_ends_the_thread_that_evaluates_and_closes_the_note_of_the_timers(tmp_path):
    async with contested(tmp_path) as log:
        await log.schedule_due(["timer"])
        await log.write("a")
        descriptor = log.node._core.committer.evaluator._note._fd
        note = os.fstat(descriptor)
        assert evaluating_threads()

    with suppress(OSError):  # the descriptor is closed, unless another file has got its number
        assert not os.path.samestat(os.fstat(descriptor), note)
    await until_async(lambda: not evaluating_threads())


async def test_a_failed_node_stops_without_waiting_for_a_command_that_hangs(tmp_path):
    async with contested(tmp_path) as log:
        call = log.write("hangs", 200)
        await until_async(lambda: runs)

        await crash(log.node)

        assert evaluating_threads()
        await asyncio.gather(call, return_exceptions=True)


async def test_the_thread_of_a_quarantined_timer_ends_once_the_timer_returns(tmp_path):
    async with contested(tmp_path) as log:
        await log.schedule_due(["hangs"], 40)
        await log.write("a")
        assert len(evaluating_threads()) == 2

        await until_async(lambda: len(evaluating_threads()) == 1, timeout_s=40, interval_s=1)


async def test_a_stop_ends_the_watch_over_nodes_with_other_code(tmp_path):
    class Extended(Inventory, version=2):
        @command
        def clear(self) -> None:
            self.stock.clear()

    tasks_before = asyncio.all_tasks()
    async with contested(tmp_path, Inventory) as log:
        other = await log.cluster.start(Extended)
        await other.execute(Extended.add, "tea")
        await log.node.execute(Inventory.add, "tea")

    await until_async(lambda: asyncio.all_tasks() <= tasks_before, timeout_s=5, interval_s=0.1)
