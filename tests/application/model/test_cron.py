"""Cron expressions mean what they mean in a crontab, in every zone."""

import random
import re
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest
from support.effort import EFFORT

from dengine_sm import Machine, command, cron
from dengine_sm.application._model.cron import next_run

MINUTE = timedelta(minutes=1)
CHANGES = [
    ("UTC", "2028-02-29"),
    *(("Europe/Berlin", day) for day in ("2024-03-31", "2024-10-27")),
    *(("Australia/Lord_Howe", day) for day in ("2024-04-07", "2024-10-06")),  # by half an hour
    *(("Antarctica/Troll", day) for day in ("2024-03-31", "2024-10-27")),  # by two hours
    *(("America/Havana", day) for day in ("2024-03-10", "2024-11-03")),  # at midnight
    *(("America/Sao_Paulo", day) for day in ("2018-02-18", "2018-11-04")),  # back into Saturday
    *(("Pacific/Chatham", day) for day in ("2024-04-07", "2024-09-29")),  # at 02:45
    ("Asia/Kathmandu", "1986-01-01"),  # by a quarter of an hour
    ("Pacific/Apia", "2011-12-30"),  # this day was skipped
]


def field(rng, low, high, likely):
    """Return the text of a field, and the values that it stands for."""
    first, step = rng.choice(likely), rng.choice([2, 3, 7, 30])
    last, other = rng.randint(first, high), rng.choice(likely)
    return rng.choice(
        [
            ("*", {*range(low, high + 1)}),
            (f"*/{step}", {*range(low, high + 1, step)}),
            (f"{first}", {first}),
            (f"{first}-{last}", {*range(first, last + 1)}),
            (f"{other},{first}-{last}/{step}", {other, *range(first, last + 1, step)}),
        ]
    )


def scanned_runs(fields, clock):
    """Yield the runs by the rules of cron(8), from the clock's reading in each minute."""
    texts, (minutes, hours, days, months, weekdays) = zip(*fields, strict=True)
    is_fixed = "*" not in texts[0][0] + texts[1][0]
    combine = all if "*" in texts[2][0] + texts[4][0] else any

    def matches(local):
        if not (local.minute in minutes and local.hour in hours and local.month in months):
            return False
        return combine([local.day in days, {local.isoweekday(), local.isoweekday() % 7} & weekdays])

    latest = clock[0][1]
    for time_ms, local in clock[1:]:
        is_due = not is_fixed and matches(local)
        while is_fixed and latest < local:  # it catches up on a gap, and waits out a repetition
            latest += MINUTE
            is_due |= matches(latest)
        if is_due:
            yield time_ms


@pytest.mark.slow
@pytest.mark.parametrize(("name", "day"), CHANGES)
def test_runs_agree_with_a_scan_of_minutes(name, day):
    rng, zone, middle = random.Random(name + day), ZoneInfo(name), datetime.fromisoformat(day)
    times = (middle.replace(tzinfo=UTC) + n * MINUTE for n in range(-2000, 2000))
    clock = [(int(t.timestamp()) * 1000, t.astimezone(zone).replace(tzinfo=None)) for t in times]
    changed_ms = [ms for (_, a), (ms, b) in pairwise(clock) if b - a != MINUTE] or [clock[2000][0]]
    count = 0
    for _ in range(15 * EFFORT):
        fields = [
            field(rng, 0, 59, [0, 10, 15, 30, 45, 59]),
            field(rng, 0, 23, [0, 1, 2, 3, 9, 23]),
            field(rng, 1, 31, [middle.day, (middle - timedelta(1)).day]),
            field(rng, 1, 12, [middle.month]),
            field(rng, 0, 7, [0, 1, 5, 6, 7]),
        ]
        expression = " ".join(text for text, _ in fields)
        pairs = [*pairwise([clock[0][0], *scanned_runs(fields, clock)])]
        pairs.sort(key=lambda pair: abs(pair[1] - changed_ms[0]))
        for before_ms, run_ms in pairs[:8] + rng.sample(pairs, min(len(pairs), 4)):
            for time_ms in (before_ms, rng.randrange(before_ms, run_ms)):
                assert next_run(expression, name, time_ms) == run_ms, (expression, time_ms)
            count += 1

    assert count > 50


def runs(expression, count=3):
    """Return the first runs after Tuesday, 1 January 2030."""
    time_ms = int(datetime(2030, 1, 1, tzinfo=UTC).timestamp()) * 1000
    times_ms = [time_ms := next_run(expression, "UTC", time_ms) for _ in range(count)]
    return [f"{datetime.fromtimestamp(one / 1000, UTC):%y-%m-%d %H}" for one in times_ms]


@pytest.mark.parametrize(
    ("expression", "stored", "expected"),
    [
        ("@hourly", "0 * * * *", ["30-01-01 01", "30-01-01 02"]),
        ("@daily", "0 0 * * *", ["30-01-02 00", "30-01-03 00"]),
        (" @Midnight", "0 0 * * *", ["30-01-02 00"]),
        ("@weekly", "0 0 * * 0", ["30-01-06 00", "30-01-13 00"]),
        ("@monthly", "0 0 1 * *", ["30-02-01 00", "30-03-01 00"]),
        ("@yearly", "0 0 1 1 *", ["31-01-01 00", "32-01-01 00"]),
        ("@annually", "0 0 1 1 *", ["31-01-01 00"]),
        ("0 9 * * sat-sun", "0 9 * * sat-7", ["30-01-05 09", "30-01-06 09", "30-01-12 09"]),
        ("0 9 * * FRI-0/2,wed", "0 9 * * FRI-7/2,wed", ["30-01-02 09", "30-01-04 09"]),
        ("0 9 * * sun-sun", "0 9 * * sun-sun", ["30-01-06 09", "30-01-13 09"]),
        ("0 9 L * *", "0 9 L * *", ["30-01-31 09", "30-02-28 09"]),
        ("0 9 * * mon#2", "0 9 * * mon#2", ["30-01-14 09", "30-02-11 09"]),
    ],
)
def test_a_spelling_is_stored_as_cronsim_reads_it(expression, stored, expected):
    declared = cron(expression)(command(lambda self: None))

    assert vars(declared)["schedule"].when == stored
    assert runs(expression, len(expected)) == expected


@pytest.mark.parametrize(
    ("expression", "cause"),
    [("@reboot", "expected @hourly"), ("5-0 * * * *", "bad minute"), ("0 0 * * 5-1", "bad day")],
)
def test_a_refusal_names_the_cause(expression, cause):
    with pytest.raises(ValueError, match=cause):
        cron(expression)


def test_six_fields_are_refused_with_the_next_runs():
    with pytest.raises(TypeError, match="has six fields") as refused:

        class Clock(Machine):
            @cron("0 9 * * * *")
            @command
            def tick(self) -> None: ...

    assert re.findall(r"\d\d:(\d\d:\d\d)\+00:00", str(refused.value)) == ["09:00"] * 3
    assert str(refused.value).startswith(f"{__file__}:")


def test_a_stored_schedule_with_six_fields_has_a_next_run():
    assert next_run("*/20 * * * * *", "Europe/Berlin", 20_000) == 40_000
