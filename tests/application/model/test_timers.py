"""Scheduled commands, also when their code changes before they are due."""

from __future__ import annotations

import random
import re
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from support.applications import (
    MINUTE,
    Inventory,
    application_of,
    builder,
    program,
)

from dengine_sm import (
    Machine,
    ManualClock,
    command,
)
from dengine_sm.application import SchemaError


async def test_scheduled_commands_run_once_on_an_idle_node(tmp_path: Path) -> None:
    clock = ManualClock()
    async with builder(Inventory, tmp_path).clock(clock).build() as node:
        await node.execute(Inventory.add, "chair", 10)
        await node.execute(Inventory.reserve, "o1", "chair", 3, 10 * MINUTE)
        await node.execute(Inventory.reserve, "o2", "chair", 1, 20 * MINUTE)

        clock.advance(600)
        await node.tick()

        assert await node.query(Inventory.free, "chair") == 9

    async with builder(Inventory, tmp_path).clock(clock).build() as node:
        clock.advance(599)
        await node.tick()
        assert await node.query(Inventory.free, "chair") == 9
        clock.advance(1)
        await node.tick()
        assert await node.query(Inventory.free, "chair") == 10


class Planned(Machine):
    ran: list[int]

    @command
    def plan(self, count: int) -> None:
        """Schedule one command that fails, and another one behind many that are cancelled."""
        self.call_later(MINUTE, Planned.note, 0)
        cancelled = [self.call_later(MINUTE, Planned.note, number) for number in range(count)]
        self.call_later(MINUTE, Planned.note, count)
        for timer in cancelled:
            self.cancel(timer)

    @command
    def note(self, number: int) -> int:
        self.ran.append(number)
        return len(self.ran) // number


async def test_a_failing_timer_is_gone_and_cancelled_ones_hold_up_no_other(tmp_path: Path) -> None:
    clock = ManualClock()
    async with builder(Planned, tmp_path).clock(clock).build() as node:
        await node.execute(Planned.plan, 100)
        await node.take_snapshot()

    async with builder(Planned, tmp_path).clock(clock).build() as node:
        clock.advance(60)
        await node.tick()
        machine = application_of(node).machine

        assert (machine.ran, len(machine.timers)) == ([100], 0)


BELL = """
@attrs.frozen
class Tune:
    name: str

class Bell(Machine):
    rung: list[str]

    @command
    def ring(self, tune: Tune, times: int) -> None:
        self.rung.append(f"{tune} {times}")

    @command
    def plan(self) -> Timer:
        return self.call_at(self.now + timedelta(hours=1), Bell.ring, Tune("a"), 2)

    @command
    def forget(self, timer: Timer) -> bool:
        return self.cancel(timer)
"""


def bell(*edits: str) -> Any:
    source = BELL
    for old, new in zip(edits[::2], edits[1::2], strict=True):
        assert old in source
        source = source.replace(old, new)
    return program(source).Bell


async def plan(data_dir: Path, clock: ManualClock) -> Any:
    machine = bell()
    async with builder(machine, data_dir).clock(clock).build() as node:
        return await node.execute(machine.plan)


async def rung_an_hour_later(machine: Any, data_dir: Path, clock: ManualClock) -> list[str]:
    async with builder(machine, data_dir).clock(clock).build() as node:
        clock.advance(3600)
        await node.tick()
        return [*application_of(node).machine.rung]


@pytest.mark.parametrize(
    ("edits", "expected"),
    [
        (["{times}", "{times}!"], "Tune(name='a') 2!"),
        (["tune: Tune, times: int", "times: int, tune: Tune"], "Tune(name='a') 2"),
        (["times: int", "times: str | int"], "Tune(name='a') 2"),
        (["times: int", "times: int, loud: int = 9", "{times}", "{loud}"], "Tune(name='a') 9"),
        (["name: str", "name: str\n    key: int = 3"], "Tune(name='a', key=3) 2"),
    ],
)
async def test_a_timer_runs_the_edited_command(
    tmp_path: Path, edits: list[str], expected: str
) -> None:
    await plan(tmp_path, clock := ManualClock())

    assert [expected] == await rung_an_hour_later(bell(*edits), tmp_path, clock)


@pytest.mark.parametrize(
    ("edits", "message"),
    [
        (["ring", "chime"], "ring: a timer will call it, but it is no command"),
        (["times", "count"], "ring: a timer will pass 'times', which the command no longer has"),
        ([", times: int", ""], "ring: a timer will call it with other arguments: too many"),
        (["times: int", "times: int, loud: int"], "missing a required argument: 'loud'"),
        (["times: int", "times: str"], "ring(times) of a timer: is stored as int, not str"),
    ],
)
async def test_an_edit_that_a_timer_cannot_follow_is_refused_until_it_is_gone(
    tmp_path: Path, edits: list[str], message: str
) -> None:
    timer, old = await plan(tmp_path, clock := ManualClock()), bell()

    with pytest.raises(SchemaError, match=re.escape(message)):
        await rung_an_hour_later(bell(*edits), tmp_path, clock)

    async with builder(old, tmp_path).clock(clock).build() as node:
        assert await node.execute(old.forget, timer)
    assert await rung_an_hour_later(bell(*edits), tmp_path, clock) == []


async def test_a_due_timer_runs_before_the_next_command(tmp_path: Path) -> None:
    clock = ManualClock()
    async with builder(Inventory, tmp_path).clock(clock).build() as node:
        await node.execute(Inventory.add, "chair")
        await node.execute(Inventory.reserve, "o1", "chair", 1, timedelta(0))

        assert await node.execute(Inventory.reserve, "o2", "chair", 1, MINUTE) == 0


class Mixed(Machine):
    ran: list[int]

    @command
    def plan(self, minutes: list[int]) -> None:
        for number, due in enumerate(minutes):
            if number % 2:
                self.call_at(self.now + due * MINUTE, Mixed.note, number)
            else:
                self.call_later(due * MINUTE, Mixed.note, number)

    @command
    def note(self, number: int) -> list[int]:
        self.ran.append(number)
        return [*self.ran]


async def test_overdue_timers_of_both_clocks_run_in_order_of_due_time(tmp_path: Path) -> None:
    clock, minutes = ManualClock(), random.Random(1).choices(range(1, 20), k=60)
    async with builder(Mixed, tmp_path).clock(clock).build() as node:
        await node.execute(Mixed.plan, minutes)

        clock.advance(3600)

        assert await node.execute(Mixed.note, -1) == [
            *sorted(range(60), key=minutes.__getitem__),
            -1,
        ]
