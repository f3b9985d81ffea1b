"""Cron expressions: parsing them and finding their next run.

A *run* is a time at which an expression matches, in Unix milliseconds unless it is a `datetime`.

The library cronsim is used only to list the matching local times, without a time zone. This module
applies the zone itself, because cronsim skips runs where the clocks change by less than an hour.
"""

from __future__ import annotations

import re
import time
from bisect import bisect_right
from datetime import UTC, datetime, timedelta, tzinfo
from functools import partial
from zoneinfo import ZoneInfo

from dengine_sm._base.text.points_in_time import readings_ms, shown

_NICKNAMES = {"@hourly": "0 * * * *", "@daily": "0 0 * * *", "@midnight": "0 0 * * *"}
_NICKNAMES |= {"@weekly": "0 0 * * 0", "@monthly": "0 0 1 * *"}
_NICKNAMES |= {"@yearly": "0 0 1 1 *", "@annually": "0 0 1 1 *"}
_UP_TO_SUNDAY = re.compile(r"\b([1-7]|mon|tue|wed|thu|fri|sat)-(?:sun|0)\b(?=\S*\s*$)", re.I)


def checked(expression: str, zone_name: str) -> str:
    """Check a cron expression and its zone, and return the expression in the form to store.

    It raises ValueError if either is invalid, or if the expression matches no future time.
    """
    next_run(expression, zone_name, time.time_ns() // 10**6)
    return _expanded(expression)


def next_runs(expression: str, zone_name: str) -> str:
    """Return the next three times at which a cron expression matches, as text for a message."""
    runs_ms = [time.time_ns() // 10**6]
    for _ in range(3):
        runs_ms.append(next_run(expression, zone_name, runs_ms[-1]))
    return ", ".join(shown(run_ms, _zone(zone_name)) for run_ms in runs_ms[1:])


def next_run(expression: str, zone_name: str, time_ms: int) -> int:
    """Return when a cron expression first matches after `time_ms`; raise ValueError if never."""
    zone = _zone(zone_name)
    now = datetime.fromtimestamp(time_ms // 1000, zone)
    # If the clocks are about to go back, times before the present one come again.
    repeated = timedelta(seconds=now.replace(fold=1).timestamp() - now.timestamp())
    starts = {now.replace(tzinfo=None), now.replace(tzinfo=None) - repeated}
    return min(_first_run(expression, zone, start, time_ms) for start in starts)


def latest_run(expression: str, zone_name: str, time_ms: int) -> datetime:
    """Return when a cron expression last matched, up to `time_ms`, as a time in the zone.

    It bisects with `next_run`, so that the two functions agree where the clocks change.
    """
    after = partial(next_run, expression, zone_name)
    span_ms = 1000
    while after(time_ms - span_ms) > time_ms:
        span_ms *= 2
    starts = range(time_ms - span_ms, time_ms, 1000)
    run_ms = after(starts[bisect_right(starts, time_ms, key=after) - 1])
    return local_time(run_ms, zone_name)


def local_time(time_ms: int, zone_name: str) -> datetime:
    """Return a Unix time in milliseconds as a `datetime` in the named zone."""
    seconds, rest_ms = divmod(time_ms, 1000)
    return datetime.fromtimestamp(seconds, _zone(zone_name)).replace(microsecond=1000 * rest_ms)


def _first_run(expression: str, zone: tzinfo, start: datetime, time_ms: int) -> int:
    """Return the first run after `time_ms`, trying the matching local times after `start`."""
    from cronsim import CronSim, CronSimError

    fields = _expanded(expression).split()
    is_fixed = len(fields) == 5 and "*" not in (fields[0][0], fields[1][0])
    try:
        for local in CronSim(" ".join(fields), start):
            # As in crontab, an expression with a fixed hour and minute runs once when the clocks
            # change. If they skip its time, it runs right after the gap. If its time occurs twice,
            # it runs the first time.
            first_ms, second_ms = readings_ms(local, zone)
            while is_fixed and first_ms > second_ms:
                local += timedelta(minutes=1)
                first_ms, second_ms = readings_ms(local, zone)
            if time_ms < first_ms <= second_ms:
                return first_ms
            if first_ms <= time_ms < second_ms and not is_fixed:
                return second_ms
    except CronSimError as exc:
        cause = f"expected {', '.join(_NICKNAMES)}" if "@" in expression else str(exc).lower()
        raise ValueError(f"cron expression {expression!r}: {cause}") from None
    raise ValueError(f"cron expression {expression!r}: matches no time")


def _expanded(expression: str) -> str:
    """Return a cron expression in the spelling that cronsim reads, and that is stored.

    A nickname such as `@daily` becomes five fields, and a range up to Sunday ends in 7.
    """
    return _NICKNAMES.get(expression.strip().lower()) or _UP_TO_SUNDAY.sub(r"\1-7", expression)


def _zone(name: str) -> tzinfo:
    try:
        return UTC if name == "UTC" else ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        raise ValueError(
            f"no time zone {name!r}: expected a name such as 'Europe/Berlin', from the "
            "system's database or the package tzdata"
        ) from None
