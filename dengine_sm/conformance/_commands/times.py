"""The times that the kit gives to log entries: awkward dates, and the waits between entries."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

FIRST_TIME_MS = 1_700_000_000_000
DAY_MS = 86_400_000
GAPS_MS = (0, 0, 0, 0, 1, 9, 10, 1000, 61_000, 3_600_000, DAY_MS)
"""The durations that may pass between two ordinary commands."""
WAITS_MS = (1, 1000, 61_000, 3_600_000, DAY_MS, 1 << 32, 366 * DAY_MS)
"""The durations for which a history waits on purpose, so that something in the state expires."""

_UNITS_MS = {"day": DAY_MS, "hour": 3_600_000, "minute": 60_000, "second": 1000}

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


def shown_duration(duration_ms: int) -> str:
    """Return an exact duration in words, such as "366 days" or "1 second 10 ms"."""
    parts = []
    for unit, unit_ms in _UNITS_MS.items():
        count, duration_ms = divmod(duration_ms, unit_ms)
        if count:
            parts.append(f"{count} {unit}" if count == 1 else f"{count} {unit}s")

    if duration_ms or not parts:
        parts.append(f"{duration_ms} ms")
    return " ".join(parts)
