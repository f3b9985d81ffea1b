"""The wall-clock times that the kit gives to log entries, including awkward dates."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

FIRST_TIME_MS = 1_700_000_000_000

AWKWARD_TIMES_MS = [
    round(datetime.fromisoformat(f"{time}Z").timestamp() * 1000)
    for time in (
        "2028-02-29T12:00",
        "2028-12-31T23:59:59.999",  # the 366th day, and a Sunday
        "2027-01-01T00:00",  # in week 53 of the year before
        "2027-01-31T09:00",  # the next month is shorter
        "2027-03-31T12:00",  # the previous month is shorter
        "2027-03-28T00:59:59",  # Europe skips an hour
        "2027-11-07T06:30",  # New York repeats this hour
        "2038-01-19T03:14:08",  # beyond 31 bits of seconds
    )
]


def shown_time(time_ms: int) -> str:
    """Return `Entry.time_ms` as a date and a time."""
    time = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=time_ms)
    return f"{time:%Y-%m-%d %H:%M:%S}.{time_ms % 1000:03} UTC"
