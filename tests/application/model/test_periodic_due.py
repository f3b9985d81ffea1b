"""The parameter `due` of a periodic command."""

from datetime import UTC, datetime, timedelta

import pytest
from support.applications import application_of, builder, program

from dengine_sm import ManualClock, connect, sandbox
from dengine_sm._base.codec import decode_prefix
from dengine_sm.application._model.periodic import Schedule
from dengine_sm.application._model.timers import signature_ids
from dengine_sm.application._tasks import admin

pytestmark = pytest.mark.one_python

START = datetime(2030, 1, 15, tzinfo=UTC)
FEBRUARY, MARCH = "2030-02-01 00:00:00+01:00", "2030-03-01 00:00:00+01:00"
DAY_S = 86_400
SOURCE = """
from dengine_sm import Part, cron, every
runs = []

class Invoices(Part):
    @{schedule}
    @command
    def bill(self, {parameters}) -> None:
        runs.append(str(locals().get("due")))
        {ending}

class Billing(Invoices, Machine):
    @command
    def later(self) -> None:
        self.call_later(timedelta(days=18), Billing.bill, *[self.now] * len(Billing.bill.arguments))
"""
MONTHLY = "cron('@monthly', zone='Europe/Berlin')"
NEXT_VERSION = """
class Next(Billing, version=2):
    @command
    def bill(self, due: datetime) -> None:
        runs.append(str(due))
"""


def billing(parameters="due: datetime", schedule=MONTHLY, ending="", more=""):
    return program(SOURCE.format(parameters=parameters, schedule=schedule, ending=ending), more)


@pytest.fixture
def clock():
    return ManualClock(int(START.timestamp() * 1000))


@pytest.mark.newest_python
@pytest.mark.parametrize(
    ("schedule", "expected"),
    [(MONTHLY, [FEBRUARY, MARCH]), ("every(timedelta(days=50))", ["2030-02-05 00:00:00+00:00"])],
)
def test_due_is_the_scheduled_time_in_the_zone(tmp_path, schedule, expected):
    code = billing(schedule=schedule)
    with sandbox(connect(code.Billing, tmp_path), start=START) as clock:
        clock.advance(timedelta(days=50))

    assert expected == code.runs


def test_other_callers_pass_due_themselves(tmp_path):
    code = billing(schedule="cron('@yearly')")
    code.Billing().bill(START)
    with sandbox(service := connect(code.Billing, tmp_path), start=START) as clock:
        service.execute(code.Billing.bill, START)
        service.execute(code.Billing.later)
        clock.advance(timedelta(days=20))

    assert code.runs == [str(START)] * 3


async def test_a_late_run_and_its_retry_get_the_latest_time(tmp_path, clock):
    code = billing(ending="raise OSError")
    async with builder(code.Billing, tmp_path).clock(clock).build() as node:
        clock.advance(50 * DAY_S)
        await node.tick()
        clock.advance(3 * DAY_S)
        await node._core.commit_own(admin.order("timers", "retry", ["1"]))
        await node.tick()

    assert code.runs == [MARCH, MARCH]


@pytest.mark.parametrize("is_new_version", [False, True])
async def test_adding_due_strands_no_timer(tmp_path, clock, is_new_version):
    old, new = billing(""), billing("", more=NEXT_VERSION) if is_new_version else billing()
    async with builder(old.Billing, tmp_path).clock(clock).build() as node:
        await node.execute(old.Billing.later)

    async with builder(getattr(new, "Next", new.Billing), tmp_path).clock(clock).build() as node:
        clock.advance(20 * DAY_S)
        await node.tick()

    assert new.runs == [FEBRUARY, FEBRUARY]


async def test_due_changes_nothing_in_the_stored_timer(tmp_path, clock):
    stored = []
    for code in billing(""), billing():
        async with builder(code.Billing, tmp_path / code.__name__).clock(clock).build() as node:
            stored.append(timer := application_of(node).machine.__scope__.timers[1])
        # Other nodes leave a timer to this one only if it offers the timer's signature.
        assert decode_prefix(timer[2])[3] in signature_ids(code.Billing)

    assert stored[0] == stored[1]


@pytest.mark.newest_python
@pytest.mark.parametrize(
    ("parameters", "text"),
    [
        ("due: date", "Invoices.bill: due: expected the type datetime, observed date"),
        ("due", "expected an annotation of due"),
        ("when: datetime", "only due: datetime, since it is periodic; observed when"),
        ("due: datetime, n: int = 0", "observed due, n"),
    ],
)
def test_other_parameters_are_refused(parameters, text):
    with pytest.raises(TypeError, match=text):
        billing(parameters)


@pytest.mark.parametrize("expression", ["30 2 * * *", "*/45 * * * *", "0 0 29 2 *", "* * * * * *"])
@pytest.mark.parametrize("change", ["2030-03-31T00:00Z", "2030-10-27T00:00Z"])
def test_the_latest_run_agrees_with_the_next_where_the_clocks_change(expression, change):
    schedule = Schedule(expression, "Europe/Berlin", "once")
    run_ms = schedule.after(int(datetime.fromisoformat(change).timestamp() * 1000))
    for _ in range(4):
        next_ms = schedule.after(run_ms)
        for time_ms in run_ms, run_ms + 1, next_ms - 1:
            assert run_ms == schedule.latest(time_ms).timestamp() * 1000
        run_ms = next_ms
