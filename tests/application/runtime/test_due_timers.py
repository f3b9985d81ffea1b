"""Timers run on time and before calls, whatever the wall clock does."""

from __future__ import annotations

import asyncio
import itertools
import random
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from support.applications import application_of, builder, rows_of
from support.shared_nodes import Cluster

from dengine_sm import Machine, ManualClock, command, query
from dengine_sm.application._model.timers import Timers
from dengine_sm.application._runtime import executor
from dengine_sm.storage import _deadlines
from dengine_sm.storage._rows import STATE

pytestmark = pytest.mark.one_python

START = datetime(2030, 1, 1, tzinfo=UTC)
MS, SECOND, DAY = timedelta(milliseconds=1), timedelta(seconds=1), timedelta(days=1)


def ms(time):
    return int(time.timestamp() * 1000)


class Alarms(Machine):
    rung: int = 0
    spins: int = 0

    @command
    def at(self, when: datetime, count: int = 1) -> None:
        for _ in range(count):
            self.call_at(when, Alarms.ring)

    @command
    def later(self, delay: timedelta) -> None:
        self.call_later(delay, Alarms.ring)

    @command
    def ring(self) -> None:
        self.rung += 1

    @command
    def step(self, due: datetime) -> None:
        self.call_later(timedelta(), Alarms.ring)
        self.call_at(due + SECOND, Alarms.step, due + SECOND)

    @command
    def spin(self, since: datetime | None) -> None:
        self.spins += 1
        if since:
            self.call_at(since, Alarms.spin, since)
        else:
            self.call_later(timedelta(), Alarms.spin, None)

    @command
    def look(self) -> tuple[datetime, int]:
        return self.now, self.rung

    @command
    def count_spins(self) -> int:
        return self.spins

    @query
    def peek(self) -> tuple[datetime, int]:
        return self.now, self.rung


@pytest.fixture
def clock():
    return ManualClock(ms(START))


@pytest.fixture
def start(tmp_path, clock):
    return builder(Alarms, tmp_path).clock(clock).build


async def test_no_timer_runs_early(start, clock):
    async with start() as node:
        await node.execute(Alarms.at, START + SECOND + MS / 2)
        await node.execute(Alarms.later, SECOND + MS / 2)

        for seconds, expected in [(1, 0), (0.001, 2)]:
            clock.advance(seconds)
            assert expected == (await node.execute(Alarms.look))[1]


async def test_all_due_timers_run_before_a_call_in_several_effects(start, clock, monkeypatch):
    # Each look at the clock takes a hundredth of a batch's time, however fast the host is.
    ticks = itertools.count(step=executor._BATCH_S / 100).__next__
    clocks = SimpleNamespace(monotonic=ticks, perf_counter=ticks, thread_time=ticks)
    monkeypatch.setattr(executor, "time", clocks)
    async with start() as node:
        await node.execute(Alarms.at, START + DAY, 500)
        before = node.last_applied.index
        clock.advance(86400)

        assert await node.execute(Alarms.look) == (START + DAY, 500)
        assert node.last_applied.index > before + 2


async def test_a_chain_of_timers_catches_up_before_a_call(start, clock):
    async with start() as node:
        await node.execute(Alarms.step, START)
        clock.advance(200)

        assert (await node.execute(Alarms.look))[1] == 201


@pytest.mark.parametrize("since", [None, START - DAY])
async def test_a_timer_that_is_always_due_holds_up_nothing(start, clock, since):
    async with start() as node:
        await node.execute(Alarms.at, START + DAY)
        await node.execute(Alarms.spin, since)
    clock.advance(86400)

    async with asyncio.timeout(30), start() as node:
        assert (await node.execute(Alarms.look))[1] == 1
        assert application_of(node).machine.spins > 64


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [0, 1, 2], ids=["directory", "one host", "two hosts"])
async def test_queued_commands_share_the_wait_for_a_chain_of_timers(start, clock, tmp_path, hosts):
    async def spins_before(node):
        before = max(application_of(one).machine.spins for one in nodes)
        return await node.execute(Alarms.count_spins) - before

    async with start() as alone, Cluster(tmp_path / "cluster") as cluster:
        nodes = [await cluster.start(Alarms, clock=clock) for _ in range(hosts)] or [alone]
        await nodes[0].execute(Alarms.spin, None)

        waits = await asyncio.gather(*[spins_before(nodes[-1]) for _ in range(12)])

    assert max(waits) <= 64 * (1 + 3 * len(nodes))  # twelve times 64, if each had its own wait


async def test_a_queued_command_waits_for_the_timer_of_the_one_before_it(start):
    async with start() as node:
        calls = [(Alarms.spin, None), (Alarms.look,), (Alarms.later, timedelta()), (Alarms.look,)]

        results = await asyncio.gather(*[node.execute(*call) for call in calls])

    assert (results[1][1], results[3][1]) == (0, 1)


async def test_a_node_runs_overdue_timers_before_it_serves(start, clock):
    async with start() as node:
        await node.execute(Alarms.at, START + DAY, 100)
    clock.advance(86400)

    async with start() as node:
        assert await node.query(Alarms.peek) == (START + DAY, 100)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("ahead", [DAY / 24, 365 * DAY])
async def test_time_follows_a_clock_that_was_ahead(start, clock, caplog, ahead, restarts):
    async with start() as node:
        clock.set_wall(ms(START + ahead))
        await node.execute(Alarms.look)
        if restarts:
            await node.stop()
        clock.set_wall(ms(START))
        await node.start()

        assert await node.query(Alarms.peek) == (START, 0)
        await node.execute(Alarms.at, START + 30 * SECOND)
        await node.tick()
        clock.advance(29)
        assert await node.execute(Alarms.look) == (START + 29 * SECOND, 0)
        clock.advance(1)
        await node.tick()
        assert await node.query(Alarms.peek) == (START + 30 * SECOND, 1)
        assert application_of(node).times()[0] == ms(START + ahead)

    assert [f"clock has jumped ahead by {ahead}" in text for text in caplog.messages] == [
        True,
        False,
    ]
    assert f"clock is {ahead} behind" in caplog.messages[1]


@pytest.mark.parametrize("ahead", [timedelta(), DAY])
async def test_a_small_step_back_does_not_take_the_time_back(start, clock, ahead):
    async with start() as node:
        for wall in (START + ahead, START):
            clock.set_wall(ms(wall))
            await node.execute(Alarms.look)
        clock.set_wall(ms(START - 5 * SECOND))

        assert await node.query(Alarms.peek) == await node.execute(Alarms.look) == (START, 0)


class Meddlers(Machine):
    """Timers on both clocks that add, cancel and move other timers, or fail after that."""

    order: list[int]

    @command
    def meddle(self, seed: int, steps: int) -> None:
        rng = random.Random(seed)
        self.order.append(seed)
        for _ in range(steps):
            kind, delay = rng.randrange(6), rng.randrange(20) * SECOND
            arguments = Meddlers.meddle, rng.getrandbits(32), rng.randrange(3)
            if kind < 2 or not self.timers:
                self.call_at(START + delay, *arguments)
            elif kind < 4:
                self.call_later(delay * (kind - 2), *arguments)
            else:
                clock, due_ms, call = self.timers.pop(number := rng.choice([*self.timers]))
                if kind == 4:
                    self.timers[number] = clock, due_ms - delay // MS, call
        if seed % 10 == 9:
            raise ValueError("rolled back")

    @command
    def outcome(self) -> tuple[list[int], list[int]]:
        return [*self.order], [*self.timers]


@pytest.mark.parametrize("page", [3, 64])
async def test_timers_that_are_read_ahead_run_as_if_each_were_looked_up(
    tmp_path, monkeypatch, page
):
    async def outcome(name):
        clock = ManualClock(ms(START))
        async with builder(Meddlers, tmp_path / name).clock(clock).build() as node:
            await node.execute(Meddlers.meddle, page, 150)
            await node.execute(Meddlers.outcome)
            clock.advance(15)
            return await node.execute(Meddlers.outcome)

    monkeypatch.setattr(_deadlines, "_PAGE", page)
    observed = await outcome("ahead")
    monkeypatch.setattr(Timers, "due_pages", lambda self: [])

    assert await outcome("singly") == observed
    assert len(observed[0]) > 64


async def test_remembered_due_times_change_no_row(tmp_path, monkeypatch):
    async def states(name):
        clock = ManualClock(ms(START))
        found = []
        async with builder(Meddlers, tmp_path / name).clock(clock).build() as node:
            for seed in range(0, 40, 2):
                await node.execute(Meddlers.meddle, seed, 12)
                clock.advance(1)
                await node.execute(Meddlers.outcome)
                found.append(rows_of(node) | {STATE: None})  # it has the effect's random id
        return found

    monkeypatch.setattr(_deadlines, "_PAGE", 2)
    monkeypatch.setattr(_deadlines, "_FRONT_ROWS", 5)
    observed = await states("remembered")
    monkeypatch.setattr(_deadlines.Fronts, "scan", lambda self, rows, *ends: rows.scan(*ends))

    assert await states("scanned") == observed


async def test_due_timers_share_the_scans_of_their_index(start, clock, monkeypatch):
    scans, scan = [], _deadlines.Deadlines.scan
    monkeypatch.setattr(_deadlines.Deadlines, "scan", lambda *args: scans.append(1) or scan(*args))
    monkeypatch.setattr(
        executor, "time", SimpleNamespace(perf_counter=float, thread_time=float, monotonic=float)
    )
    async with start() as node:
        await node.execute(Alarms.at, START + DAY, 200)
        clock.advance(86400)

        assert (await node.execute(Alarms.look))[1] == 200
        assert len(scans) < 20
