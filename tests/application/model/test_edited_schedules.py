"""A deploy that edits or removes a schedule while its run is overdue."""

import json
import logging
from datetime import UTC, datetime

import pytest
from support.applications import builder, program
from support.cli import cli_async

from dengine_sm import ManualClock, connect_async
from dengine_sm.application._model import periodic

AT_TWO = "@cron('0 2 1 * *')"
SKIPPING = "@cron('0 2 1 1 *', missed='skip')"
SOURCE = """
from dengine_sm import cron, every
runs = []

class Billing(Machine, strict=True, needs_serve=True):
    {schedule}
    @command
    def {name}(self, due: datetime) -> None:
        runs.append(str(due))
"""


def billing(schedule, name="bill"):
    return program(SOURCE.format(schedule=schedule, name=name))


def in_ms(time):
    return int(datetime.fromisoformat(f"2020-{time}Z").timestamp() * 1000)


async def runs_at(time, code, directory):
    async with builder(code.Billing, directory).clock(ManualClock(in_ms(time))).build() as node:
        await node.tick()
    return code.runs


def drops_in(caplog):
    return [one for one in caplog.records if "overdue run" in one.message]


@pytest.mark.parametrize(
    ("edited", "time", "expected"),
    [
        ("@cron('0 6 1 * *')", "02-01T03:00", "02-01 02:00:00+00:00"),
        ("@cron('0 6 1 * *')", "02-01T07:00", "02-01 06:00:00+00:00"),
        ("@cron('0 0 9 * *', zone='Asia/Tokyo')", "02-02T00:00", "02-01 11:00:00+09:00"),
        ("@every(timedelta(days=1000))", "02-01T03:00", "02-01 02:00:00+00:00"),
    ],
)
async def test_due_is_not_before_the_scheduled_time(tmp_path, edited, time, expected):
    await runs_at("01-20T00:00", billing(AT_TWO), tmp_path)

    assert [f"2020-{expected}"] == await runs_at(time, billing(edited), tmp_path)


async def test_a_run_that_an_edit_moves_into_the_next_month_is_named(tmp_path, caplog):
    caplog.set_level(logging.INFO)
    await runs_at("01-20T00:00", billing("@cron('0 0 28 * *')"), tmp_path)

    await runs_at("02-02T00:00", billing(AT_TWO), tmp_path)

    [record] = drops_in(caplog)
    assert "run of 2020-01-28T00:00:00+00:00 for one of 2020-02-01T02" in record.message


def test_a_postponed_run_keeps_its_time_through_an_edit():
    old = billing(AT_TWO).Billing
    new = billing("@cron('0 6 1 * *')").Billing
    scope = old().__scope__
    now_ms = in_ms("02-01T03:00")
    periodic.adopt(scope.rows, old, in_ms("01-20T00:00"), set(), False)
    scope.timers[1] = scope.timers[1]._replace(by_wall_clock=0, due_ms=1000)

    periodic.adopt(scope.rows, new, now_ms, set(), False)

    due = periodic.due_of(new.bill, scope.rows, now_ms, scope.timers[1])
    assert due == datetime(2020, 2, 1, 2, tzinfo=UTC)


@pytest.mark.parametrize(
    ("old", "new", "time", "levels"),
    [
        (AT_TWO, (AT_TWO, "renamed"), "02-01T02:00:05", ["WARNING"]),
        (AT_TWO, (AT_TWO, "renamed"), "02-01T01:59", []),
        (AT_TWO, ("",), "02-01T03:00", ["INFO"]),
        (AT_TWO, (SKIPPING,), "02-01T03:00", ["INFO"]),
        ("@cron('0 2 1 * *', missed='skip')", (AT_TWO, "renamed"), "02-01T03:00", []),
    ],
)
async def test_the_log_names_a_dropped_run_once(tmp_path, caplog, old, new, time, levels):
    caplog.set_level(logging.INFO, "dengine_sm")
    await runs_at("01-20T00:00", billing(old), tmp_path)

    assert await runs_at(time, billing(*new), tmp_path) == []

    assert levels == [one.levelname for one in drops_in(caplog)]
    text = "bill: the deploy drops its overdue run of 2020-02-01T02:00:00+00:00"
    assert all(one.message.startswith(text) for one in drops_in(caplog))


@pytest.mark.parametrize(("schedule", "warnings"), [(AT_TWO, 1), ("", 0)])
async def test_plan_and_serve_warn_only_beside_a_new_schedule(tmp_path, caplog, schedule, warnings):
    caplog.set_level(logging.WARNING, "dengine_sm")
    await runs_at("01-20T00:00", billing(AT_TWO), tmp_path)
    new = billing(schedule, "renamed")
    options = "--machine", f"{new.__name__}:Billing", "--target", str(tmp_path), "--json"

    plan = json.loads((await cli_async("plan", *options)).stdout)
    async with connect_async(new.Billing, tmp_path).serve():
        pass

    assert [one["place"] for one in plan["changes"] if "overdue run" in one["text"]] == ["bill"]
    assert warnings == len(plan["warnings"]) == len(drops_in(caplog))
