"""Cron expressions: parsing them and finding their next run."""

from __future__ import annotations

from datetime import UTC, timedelta
from zoneinfo import ZoneInfo

from dengine_sm.application._types.scalars import EPOCH

_MILLISECOND = timedelta(milliseconds=1)


def next_run(expression: str, zone_name: str, time_ms: int) -> int:
    """Return the first run after a time; raise ValueError if there is none."""
    from cronsim import CronSim, CronSimError

    try:
        zone = UTC if zone_name == "UTC" else ZoneInfo(zone_name)
    except (KeyError, ValueError, OSError):
        raise ValueError(
            f"no time zone {zone_name!r}: expected a name such as 'Europe/Berlin', from the "
            "system's database or the package tzdata"
        ) from None
    try:
        for time in CronSim(expression, (EPOCH + time_ms * _MILLISECOND).astimezone(zone)):
            # In the hour that repeats, the first match may have passed.
            if (due_ms := (time - EPOCH) // _MILLISECOND) > time_ms:
                return due_ms
    except CronSimError as exc:
        raise ValueError(f"cron expression {expression!r}: {str(exc).lower()}") from None
    raise ValueError(f"cron expression {expression!r}: matches no time")


def check(expression: str, zone_name: str) -> None:
    """Raise ValueError unless a declared expression has a run."""
    next_run(expression, zone_name, 0)
