"""What a starting node does about a timer during which its process has died."""

from __future__ import annotations

from contextlib import closing

import pytest
from support.applications import MINUTE, Inventory, application_of, builder

from dengine_sm import ManualClock
from dengine_sm.application._model.timers import code_of
from dengine_sm.application._runtime.watchdog import TimerNote


@pytest.mark.parametrize(("deaths", "parked", "free"), [(1, [], 5), (2, ["1: release"], 3)])
async def test_a_timer_that_has_killed_the_process_twice_is_quarantined(
    tmp_path, caplog, deaths, parked, free
):
    def open_note():
        return closing(TimerNote(tmp_path / "TIMER", code))

    clock = ManualClock()
    start = builder(Inventory, tmp_path).clock(clock).build
    async with start() as node:
        await node.execute(Inventory.add, "tea", 5)
        await node.execute(Inventory.reserve, "order", "tea", 2, MINUTE)
        code = code_of(*application_of(node).state.newest.operations.values())

    for _ in range(deaths):
        with open_note() as note:
            note.write(1)

    async with start() as node:
        with open_note() as note:
            assert note.hung is None

        clock.advance(3600)
        await node.execute(Inventory.add, "coffee")

        assert (await node.describe_machine()).get("parked_timers", []) == parked
        assert await node.query(Inventory.free, "tea") == free

    assert ("timer 1 is parked" in caplog.text) == bool(parked)
