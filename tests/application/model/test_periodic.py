"""Periodic commands."""

from __future__ import annotations

import math
import re
from datetime import UTC, datetime, timedelta

import pytest
from support.applications import application_of, builder, program

from dengine_sm import ManualClock, command, connect, connect_async, cron, every, query
from dengine_sm.application._runtime import executor

pytestmark = pytest.mark.one_python

START = datetime(2030, 1, 1, tzinfo=UTC)
HOUR = timedelta(hours=1)
HOURLY = "@every(timedelta(hours=1))"
SOURCE = """
from dengine_sm import cron, every, query
runs = []

class Jobs(Machine):
    %s
    @command
    def %s(self) -> None:
        runs.append(f"{self.now:%%d %%H:%%M}")
        %s

    @command
    def touch(self) -> None: ...

    @query
    def planned(self) -> int:
        return len(self.timers)
"""


def jobs(schedule, name="sweep", ending=""):
    return program(SOURCE % (schedule, name, ending))


def clock_at(time):
    return ManualClock(int(time.timestamp() * 1000))


async def run_for(code, directory, clock, half_hours):
    """Start a node, let time pass, and return when the command has run."""
    code.runs.clear()
    async with builder(code.Jobs, directory).clock(clock).build() as node:
        for _ in range(half_hours):
            clock.advance(1800)
            await node.tick()
    return code.runs


@pytest.mark.parametrize("ending", ["", "raise OSError"])
async def test_a_schedule_survives_exceptions_and_restarts(tmp_path, ending):
    code, clock = jobs(HOURLY, ending=ending), clock_at(START)

    assert await run_for(code, tmp_path, clock, 3) == ["01 01:00"]
    assert await run_for(code, tmp_path, clock, 3) == ["01 02:00", "01 03:00"]


@pytest.mark.parametrize(("missed", "late"), [("once", ["01 05:30"]), ("skip", [])])
async def test_missed_runs_become_one_or_none(tmp_path, missed, late):
    code, clock = jobs(f"@cron('0 * * * *', missed={missed!r})"), clock_at(START)
    await run_for(code, tmp_path, clock, 0)
    clock.advance(5.5 * 3600)

    assert await run_for(code, tmp_path, clock, 1) == [*late, "01 06:00"]


@pytest.mark.parametrize("schedule", ["cron('0 * * * *'", "every(timedelta(hours=1)"])
@pytest.mark.parametrize(("late_s", "runs"), [(5, ["01 05:00"]), (60, ["01 05:01"]), (61, [])])
async def test_skipping_missed_runs_keeps_the_one_that_is_on_time(tmp_path, schedule, late_s, runs):
    code, clock = jobs(f"@{schedule}, missed='skip')"), clock_at(START)
    await run_for(code, tmp_path, clock, 0)
    clock.advance(5 * 3600 + late_s)

    assert await run_for(code, tmp_path, clock, 0) == runs


async def test_edits_removal_and_rollback_are_followed(tmp_path):
    clock = clock_at(START)
    for code, expected in [
        (jobs("@every(timedelta(days=1))"), []),
        (jobs(HOURLY), ["01 02:00"]),
        (jobs("@cron('30 * * * *')"), ["01 02:30"]),
        (jobs(""), []),
        (jobs(HOURLY), ["01 05:00"]),
        (jobs(HOURLY, name="renamed"), ["01 06:00"]),
        (jobs("", name="other"), []),
    ]:
        assert expected == await run_for(code, tmp_path, clock, 2)

    async with builder(code.Jobs, tmp_path).clock(clock).build() as node:
        assert await node.query(code.Jobs.planned) == 0


@pytest.mark.newest_python
@pytest.mark.parametrize(
    ("start", "expected"),
    [
        (datetime(2030, 3, 30, 23, tzinfo=UTC), ["31 01:00"]),  # 02:30 does not exist
        (datetime(2030, 10, 26, 23, tzinfo=UTC), ["27 00:30"]),  # it comes twice
        (datetime(2030, 10, 27, 1, 10, tzinfo=UTC), []),  # between the two
    ],
)
async def test_a_daily_command_runs_once_when_the_clocks_change(tmp_path, start, expected):
    code = jobs("@cron('30 2 * * *', zone='Europe/Berlin')")

    assert expected == await run_for(code, tmp_path, clock_at(start), 8)


async def test_a_schedule_comes_back_with_a_clock_that_was_ahead(tmp_path):
    code = jobs(HOURLY)
    await run_for(code, tmp_path, clock_at(START + 9000 * HOUR), 0)

    assert await run_for(code, tmp_path, clock_at(START), 2) == ["01 01:00"]


@pytest.mark.parametrize(
    ("schedule", "back_s", "idle_s", "expected"),
    [
        ("@cron('0 1 * * *')", 120, 0, []),
        ("@cron('* 1 * * *')", 120, 0, ["01 01:01"]),
        (HOURLY, 120, 0, []),
        ("@every(timedelta(minutes=1))", 120, 0, ["01 00:59", "01 01:00", "01 01:01"]),
        ("@cron('0 1 * * *')", 86400 + 40, 20, ["31 01:00"]),  # due before the node has noticed
    ],
)
async def test_a_clock_that_is_set_back(tmp_path, monkeypatch, schedule, back_s, idle_s, expected):
    # If a slow host split the batch, the node's own tick could be under way while the clock moves.
    for limit in ("_BATCH_S", "_LONGEST_BATCH_S"):
        monkeypatch.setattr(executor, limit, math.inf)
    code, clock = jobs(schedule), clock_at(START + HOUR / 2)
    async with builder(code.Jobs, tmp_path).clock(clock).build() as node:
        clock.advance(1830)
        await node.tick()
        assert code.runs.pop() == "01 01:00"

        clock.set_wall(clock.wall_ms() - back_s * 1000)
        for seconds in (idle_s, 60, 60, 60):
            clock.advance(seconds)
            await node.tick()

    assert code.runs == expected


async def test_a_new_version_brings_its_schedules(tmp_path):
    clock = clock_at(START)
    await run_for(jobs(""), tmp_path, clock, 0)
    second = f"class Next(Jobs, version=2):\n    sweep = {HOURLY[1:]}(Jobs.sweep)\n"
    code = program(SOURCE % ("", "sweep", "") + second)

    async with builder(code.Next, tmp_path).clock(clock).build() as node:
        clock.advance(3600)
        await node.tick()

        assert (code.runs, len(application_of(node).machine.timers)) == (["01 01:00"], 1)


@pytest.mark.newest_python
async def test_an_override_keeps_the_schedule_or_gives_another(tmp_path):
    override = "class Jobs(Jobs):\n    %s\n    @command\n    def sweep(self%s) -> None: %s"
    clock, base = clock_at(START), SOURCE % (HOURLY, "sweep", "")
    for schedule, expected in [("", ["01 01:00"]), ("@cron('30 * * * *')", ["01 01:30"])]:
        code = program(base, override % (schedule, "", "super().sweep()"))

        assert expected == await run_for(code, tmp_path, clock, 2)

    with pytest.raises(TypeError, match="sweep: expected no parameters"):
        program(base, override % ("", ", n: int = 0", "..."))


@pytest.mark.parametrize(
    "statement",
    [
        "self.timers.clear()",
        "[self.cancel(one) for one in [*self.timers]]",
        "self.timers.popitem()\n        with raises(ValueError): self.timers.popitem()",
    ],
)
async def test_a_command_cancels_no_periodic_timer(tmp_path, statement):
    body = f"\n        self.call_later(timedelta(days=1), Jobs.sweep)\n        {statement}"
    source = (SOURCE % (HOURLY, "sweep", "")).replace(" ...", body)
    code, clock = program("from pytest import raises", source), clock_at(START)
    async with builder(code.Jobs, tmp_path).clock(clock).build() as node:
        await node.execute(code.Jobs.touch)
        clock.advance(3600)
        await node.tick()

        assert (code.runs, await node.query(code.Jobs.planned)) == (["01 01:00"], 1)


def test_a_worker_ends_no_schedule_until_it_serves(tmp_path):
    yearly, other = jobs("@cron('0 0 1 1 *')").Jobs, jobs("", name="other").Jobs
    with connect(yearly, tmp_path).serve() as connection:
        connection.execute(yearly.touch)

    with connect(other, tmp_path) as connection:
        before = connection.query(other.planned)
        connection.serve()
        connection.execute(other.touch)

        assert (before, connection.query(other.planned)) == (1, 0)


async def test_a_primary_worker_that_has_only_queried_ends_no_schedule_with_a_missed_run(tmp_path):
    code, other = jobs(HOURLY), jobs("", name="other").Jobs
    await run_for(code, tmp_path, clock_at(datetime(2020, 1, 1, tzinfo=UTC)), 0)

    async with connect_async(other, tmp_path) as script:
        assert await script.query(other.planned) == 1


def plain(self) -> None: ...


def with_parameter(self, days: int) -> None: ...


@pytest.mark.newest_python
@pytest.mark.parametrize(
    ("declare", "message"),
    [
        (lambda: every(5), "expected a timedelta, observed 5"),
        (lambda: every(timedelta()), "expected a positive number of milliseconds"),
        (lambda: cron("61 * * * *"), "cron expression '61 * * * *': bad minute"),
        (lambda: cron("* * */20 * 1L"), "matches no time"),
        (lambda: cron("0 9 * * *", zone="Berlin"), "no time zone 'Berlin'"),
        (lambda: every(HOUR)(plain), "expected @command below"),
        (lambda: every(HOUR)(query(plain)), "expected @command below"),
        (lambda: every(HOUR)(command(with_parameter)), "expected no parameters"),
        (lambda: every(HOUR, missed="all")(command(plain)), "expected 'once' or 'skip'"),
        (lambda: every(HOUR)(every(HOUR)(command(plain))), "expected one schedule"),
    ],
)
def test_a_wrong_schedule_is_refused(declare, message):
    with pytest.raises((TypeError, ValueError), match=re.escape(message)):
        declare()
