"""Times and durations as people type them have one meaning everywhere, or are refused."""

import re
import time as clock
from datetime import UTC, date, datetime, time, timedelta, timezone

import click
import pytest

from dengine_sm import ConfigError, load_config
from dengine_sm._base.text.points_in_time import moment
from dengine_sm.application._json.reading import from_text
from dengine_sm.application._types.values import type_of
from dengine_sm.cli._types import Seconds
from dengine_sm.config import HistorySection
from dengine_sm.config._structuring import number_of

DAY_S = 86_400
INSTANT = datetime(2030, 1, 31, 13, 5, tzinfo=UTC)


def argument(annotation, text):
    return from_text(type_of(annotation, {}), text)


def of_file(text, directory):
    (file := directory / "node.toml").write_text(f'[history]\nmax_age_s = "{text}"\n')
    return load_config(file, environ={}).history.max_age_s


def of_variable(text, _):
    return load_config(environ={"DENGINE_SM__HISTORY__MAX_AGE_S": text}).history.max_age_s


def ago(text, _):
    return round(clock.time() - moment(f"{text} ago").time_ms / 1000, -1)


@pytest.fixture(
    params=[
        of_file,
        of_variable,
        ago,
        lambda text, _: HistorySection(max_age_s=text).max_age_s,
        lambda text, _: Seconds().convert(text, None, None),
        lambda text, _: argument(timedelta, text).total_seconds(),
    ],
    ids=["file", "variable", "ago", "python", "shell", "argument"],
)
def seconds(request, tmp_path, monkeypatch):
    monkeypatch.setattr("dengine_sm._base.text.points_in_time.time_ns", lambda: 10**18)
    monkeypatch.setattr(clock, "time", lambda: 10**9)
    return lambda text: request.param(text, tmp_path)


def test_a_duration_means_the_same_everywhere(seconds):
    spellings = {
        5400: "90m|1h30m|1H30M|1.5h|1,5 h|90 mins|1 hour, 30 minutes|1 hr and 30 min|PT1H30M"
        "|1:30:00|01:30:00|5_400s|5400000ms|90 MIN",
        3600: "an hour|1 Hour|59M60S",
        10.5 * DAY_S: "1.5w|1.5 weeks|1w3d12h|12h10d|P10DT12H|10.5\xa0days",
    }
    for expected, texts in spellings.items():
        for text in texts.split("|"):
            assert seconds(text) == expected, text


def test_a_duration_is_never_guessed_or_partly_read(seconds):
    causes = {
        "28 or 31 days": ["6 months", "6mo", "P6M", "a month"],
        "365 or 366 days": ["1y", "2 years"],
        "minutes or months": ["30M", "6 M", "1.5M", "1,5M", "1M2d", "1M 2 Hours"],
        "1h30m or 1m30s": ["1:30"],
        "1500s or 1.500s": ["1,500s"],
        "expected a duration": [
            "1h30",
            "1.5.5h",
            "5 meters",
            "1h and",
            "h",
            "1h -5m",
            "half an hour",
            "P",
            "P5",
        ],
    }
    for cause, texts in causes.items():
        for text in texts:
            with pytest.raises((ValueError, TypeError, ConfigError, click.UsageError), match=cause):
                seconds(text)


def test_a_capital_m_is_refused_in_a_timeout_too():
    with pytest.raises(click.UsageError, match="minutes or months"):
        Seconds().convert("5M", click.Option(["--timeout"]), None)
    with pytest.raises(ValueError, match="write m for minutes, or days such as 180d"):
        number_of("timeout_s", "5M")

    assert [number_of("timeout_s", text) for text in ("5m", "180d")] == [300, 180 * DAY_S]


@pytest.mark.parametrize(("text", "expected"), [("1e3", 1000), ("+5", 5), ("inf", float("inf"))])
def test_an_option_takes_a_plain_number(text, expected):
    assert Seconds().convert(text, None, None) == expected


def test_a_retention_in_python_takes_units_or_names_its_field():
    assert HistorySection(timedelta(30), "10GB") == HistorySection(30 * DAY_S, 10**10)
    for name, value in [("max_age_s", None), ("max_bytes", "30d"), ("max_bytes", timedelta(1))]:
        with pytest.raises(ValueError, match=f"{name}: expected"):
            HistorySection(**{name: value})


@pytest.mark.parametrize(
    "text",
    [
        *("2030/01/31 13:05 UTC", "2030-1-31 1:05 PM UTC", "2030-01-31 14:05 UTC+01:00"),
        *("31.01.2030 14:05 GMT+1", "1/31/2030 8:05am -0500", "20300131T130500Z"),
        *("31 Jan 2030, 14:05 Europe/Berlin", "January 31, 2030 at 6:35 p.m. +05:30"),
        *("2030-01-31t13:05:00.000z", "2030-02-01 12:05 AM +11", "2030-W05-4T13:05Z"),
    ],
)
def test_a_time_means_the_same_as_an_argument_and_as_a_point_in_time(text):
    assert argument(datetime, text) == INSTANT
    assert moment(text).time_ms == INSTANT.timestamp() * 1000


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("01/02/2030 12:00Z", "2030-01-02 or 2030-02-01"),
        (
            "2030-10-27 02:30 Europe/Berlin",
            "2030-10-27 02:30:00+02:00 or 2030-10-27 02:30:00+01:00",
        ),
        (
            "2030-03-31 02:30 Europe/Berlin",
            "2030-03-31 01:30:00+01:00 or 2030-03-31 03:30:00+02:00",
        ),
        *((text, "expected") for text in ("2030-01-31 14.05Z", "2030-01-31 14-05", "2030-01")),
        *((text, "expected") for text in ("31/01/30 12:00Z", "2030-01-31 12:00+01:75", "UTC")),
    ],
)
def test_a_time_is_never_guessed_or_partly_read(text, cause):
    with pytest.raises(ValueError, match=re.escape(cause)):
        moment(text)
    with pytest.raises(TypeError, match=re.escape(cause)):
        argument(datetime, text)


@pytest.mark.parametrize("hours", [-12, 0, 14])
@pytest.mark.parametrize(("word", "days"), [("", 0), ("today", 0), ("Yesterday", 1)])
def test_today_is_the_day_in_the_zone_of_the_time(word, days, hours):
    zone = timezone(timedelta(hours=hours))
    before = datetime.now(zone).date()
    found = datetime.fromtimestamp(moment(f"{word} 14:05{hours:+03}:00").time_ms / 1000, zone)

    assert found.time() == time(14, 5)
    assert before <= found.date() + timedelta(days) <= datetime.now(zone).date()


def test_arguments_take_dates_and_times_of_day():
    assert argument(datetime, "2030-01-31T08-05") == INSTANT.replace(minute=0)
    assert argument(date, "31 Jan 2030") == date(2030, 1, 31)
    assert argument(time, "2:05 pm") == time(14, 5)
    for annotation, text in [
        (time, "14.05"),
        (datetime, "yesterday 14:05Z"),
        (date, "1/2/2030"),
        (date, "2030013114"),
    ]:
        with pytest.raises(TypeError, match=r"expected|may mean"):
            argument(annotation, text)


def test_text_that_a_union_took_as_text_stays_text():
    assert argument(timedelta | str, "2 weeks") == "2 weeks"
    assert argument(date | str, "31 Jan 2030") == "31 Jan 2030"
    assert (
        argument(timedelta | str, "14d") == argument(timedelta | None, "2 weeks") == timedelta(14)
    )
    assert argument(datetime | str, "2030-01-31T13:05:00+00:00") == INSTANT
