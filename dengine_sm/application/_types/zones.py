"""Finds the IANA name of a time zone, also for pytz and dateutil, without importing these."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from datetime import datetime, timedelta, timezone, tzinfo
from functools import lru_cache
from zoneinfo import ZoneInfo

from dengine_sm.application._refused_code import RefusedCode, refuse
from dengine_sm.application._types.misfits import IS_REPLAYING

FIXED: set[type] = {timezone}
"""The time zone classes that are known to be fixed offsets. `name_of` adds each class from
`_FIXED_NAMES` when it first sees an instance.
"""
_FIXED_NAMES = {
    "pydantic_core": ("TzInfo",),
    "dateutil": ("tzutc", "tzoffset"),
    "pytz": ("UTC", "_FixedOffset"),
    "pendulum": ("FixedTimezone",),
}
_FILE_IN_REPR = re.compile(r"name='([^']+)'")


def name_of(value: datetime, offset: timedelta) -> str:
    """Return the zone name to store with an aware datetime, or "" if only its offset is kept.

    Raises:
        RefusedCodeError: a zone with daylight saving time would be stored as only an offset.
    """
    zone = value.tzinfo
    assert zone is not None
    key = (zone.key or "") if isinstance(zone, ZoneInfo) else ""
    if (key and _zone_named(key)) or IS_REPLAYING.get():
        return key

    library = type(zone).__module__.partition(".")[0]
    if type(zone).__name__ in _FIXED_NAMES.get(library, ()):
        FIXED.add(type(zone))
        return ""

    named_zone = _zone_named(_claimed_name(zone, library))
    if named_zone and any(
        candidate.utcoffset() == offset for candidate in in_zone(value, named_zone)
    ):
        return named_zone.key
    # Refuse a zone whose offset changes in the year. A pytz zone object has only one offset, so
    # ask the `ZoneInfo` of the same name, if there is one.
    if len({*_offsets_in(value.year, named_zone or zone)}) > 1:
        refuse(RefusedCode.UNNAMED_ZONE, type(zone).__qualname__)
    return key  # another host may know a zone of this name


def in_zone(value: datetime, zone: tzinfo) -> Iterator[datetime]:
    """Yield a datetime's wall-clock time in another zone, once with each value of `fold`."""
    return (value.replace(tzinfo=zone, fold=fold) for fold in (0, 1))


def _claimed_name(zone: tzinfo, library: str) -> str:
    if isinstance(zone, ZoneInfo):  # made by `from_file`; only its `repr` names the file
        file_name = _FILE_IN_REPR.search(repr(zone))
        return _name_in(file_name[1]) if file_name else ""
    if library == "pytz":
        return getattr(zone, "zone", None) or ""
    if library == "dateutil":  # older versions have no key
        return getattr(zone, "key", None) or _name_in(str(getattr(zone, "_filename", "")))
    return ""


@lru_cache(1024)
def _name_in(path: str) -> str:
    """Return the name of a zone, given the path of its file or a link such as /etc/localtime."""
    if os.path.isabs(path) and "zoneinfo/" not in path:
        path = os.path.realpath(path)
    return path.rpartition("zoneinfo/")[2]


@lru_cache(1024)
def _zone_named(name: str) -> ZoneInfo | None:
    try:
        return ZoneInfo(name) if name else None
    except (LookupError, ValueError, OSError):
        return None


def _offsets_in(year: int, zone: tzinfo) -> Iterator[timedelta | None]:
    """Yield a zone's UTC offset in each month of a year.

    A month for which the zone raises an error is skipped, because a zone that was parsed from text
    may not cover every year.
    """
    for month in range(1, 13):
        try:
            yield datetime(year, month, 15, 12, tzinfo=zone).utcoffset()
        except (ValueError, ArithmeticError, LookupError, OSError):
            continue
