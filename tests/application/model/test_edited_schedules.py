"""A deploy that edits or removes a schedule."""

import json
import logging
from datetime import UTC, datetime

import pytest
from support.applications import builder, program
from support.cli import cli_async

from dengine_sm import ManualClock, connect_async
from dengine_sm.application._model import periodic

pytestmark = pytest.mark.one_python

AT_TWO = "@cron('0 2 1 * *')"
SKIPPING = "@cron('0 2 1 1 *', missed='skip')"
SOURCE = """
from dengine_sm import cron, every
runs = []

class Billing(Machine):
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
    periodic.adopt(scope.rows, old, in_ms("01-20T00:00"), set())
    scope.timers[1] = scope.timers[1]._replace(by_wall_clock=0, due_ms=1000)

    periodic.adopt(scope.rows, new, now_ms, set())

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


def edit_at(time, old, new, since=None):
    """Return what `plan` finds, after checking that the deploy does just that."""
    before, after = (
        billing(one if one.startswith("@") else f"@cron({one!r})").Billing for one in (old, new)
    )
    scope = before().__scope__
    periodic.adopt(scope.rows, before, in_ms(since or time), set())

    [edit] = periodic.preview(scope.rows, after, in_ms(time)).edited

    assert [edit] == periodic.adopt(scope.rows, after, in_ms(time), set()).edited
    assert periodic.preview(scope.rows, after, in_ms(time)).edited == []
    if edit.new_next_run and not since:
        assert datetime.fromisoformat(edit.new_next_run).timestamp() == scope.timers[1].due_ms / 1e3
    return edit


@pytest.mark.parametrize(
    ("old", "new", "time", "is_delayed"),
    [
        ("0 0 12 * *", "0 0 1 * *", "01-02T00:00", True),
        ("0 0 12 * *", "0 0 1 * *", "01-13T00:00", False),
        ("0 2 * * *", "0 14 * * *", "01-02T00:00", False),
        ("0 2 * * *", "1 14 * * *", "01-02T00:00", True),
        ("0 9 * * 1-5", "0 8 * * 1-5", "01-02T08:30", True),  # a Thursday
        ("0 9,10 * * *", "0 10,11 * * *", "01-02T08:00", False),
        ("0 9 * * *", "@cron('0 9 * * *', zone='Asia/Tokyo')", "01-02T08:00", True),
        ("0 9 * * *", "@cron('0 9 * * *', missed='skip')", "01-02T08:00", False),
        ("0 * * * *", "@every(timedelta(days=1))", "01-02T08:00", True),
        ("0 * * * *", "@every(timedelta(days=1))", "01-02T20:00", False),
        ("0 * * * *", "@every(timedelta(days=10**7))", "01-02T20:00", False),
    ],
)
def test_a_delay_counts_from_half_of_the_new_interval(old, new, time, is_delayed):
    assert is_delayed == edit_at(time, old, new).is_delayed


@pytest.mark.parametrize(("hour", "expected"), [(7, []), (5, [3])])
def test_moving_a_daily_run_by_an_hour_warns_only_if_it_skips_a_run(hour, expected):
    old, new = (f"@cron('0 {one} * * *', zone='Europe/Berlin')" for one in (6, hour))

    # Summer time begins on that day, so 03:30 in UTC is 05:30 in Berlin.
    edits = {at: edit_at(f"03-29T{at:02}:30", old, new) for at in (0, 2, 3, 4, 5, 23)}

    assert expected == [at for at, one in edits.items() if one.is_delayed]


@pytest.mark.parametrize(
    ("new", "is_delayed"), [("0 7 * * *", False), ("0 0 1 1 *", False), ("0 2 * * *", True)]
)
def test_an_overdue_run_warns_only_if_two_runs_become_one(new, is_delayed):
    edit = edit_at("01-03T03:00", "0 6 * * *", new, since="01-02T00:00")

    assert is_delayed == edit.is_delayed
    assert edit.text.endswith(", after its overdue run")


async def test_the_log_warns_of_a_delayed_run_once(tmp_path, caplog):
    await runs_at("01-02T00:00", billing("@cron('0 2 12 * *')"), tmp_path)

    for schedule in (AT_TWO, AT_TWO, "@cron('0 2 12 * *')"):
        await runs_at("01-03T00:00", billing(schedule), tmp_path)

    assert [one.message for one in caplog.records if one.levelname == "WARNING"] == [
        "bill: the edited schedule delays the next run from 2020-01-12T02:00:00+00:00 to "
        "2020-02-01T02:00:00+00:00, by over half of its new interval. If that leaves out a period, "
        "call the command for it yourself, or deploy after that period's run"
    ]


@pytest.mark.parametrize(
    ("days", "run", "code"), [(50_001, "2106-11-25", 0), (150_000, "2380-09-08", 1)]
)
async def test_plan_prints_both_next_runs(tmp_path, days, run, code):
    await runs_at("01-02T00:00", billing("@every(timedelta(days=50_000))"), tmp_path)
    new = billing(f"@every(timedelta(days={days}))")
    words = "plan", "--machine", f"{new.__name__}:Billing", "--target", str(tmp_path)
    old_run, new_run = (f"{day}T00:00:00+00:00" for day in ("2106-11-24", run))

    text = (await cli_async(*words, "--fail-on-warning", code=code)).stdout
    [facts] = json.loads((await cli_async(*words, "--json")).stdout)["schedules"]

    assert f"Next runs:\n  bill: was {old_run}, now {new_run}\n" in text
    assert facts == {
        "name": "bill",
        "old_next_run": old_run,
        "new_next_run": new_run,
        "keeps_overdue_run": False,
        "is_delayed": bool(code),
    }
