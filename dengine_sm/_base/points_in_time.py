"""A moment in a log's history, as people type it: a position, a time, or a time ago."""

from __future__ import annotations

import re
import time
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta, tzinfo
from typing import TypeAlias
from zoneinfo import ZoneInfo

import attrs

from dengine_sm._base import inputs

At: TypeAlias = int | str | datetime

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)
_EXPECTED = "expected a position such as 1234, or a time such as '2030-01-31 14:05' or '10m ago'"
_UNITS = {"second": "s", "sec": "s", "minute": "m", "min": "m", "hour": "h", "day": "d"}
_TIME = re.compile(
    r"[0-9]{4}-[0-9]{2}-[0-9]{2}([ T][0-9]{2}:[0-9]{2}(:[0-9]{2}([.,][0-9]+)?)? ?(Z|[+-][0-9:]+)?)?"
)
"""`fromisoformat` accepts more, and takes `14.05` for a fraction."""
_ZONE = re.compile(r"(.*?[0-9]) *(?:\[|(?<= ))([A-Za-z][\w+/-]+)\]?")


@attrs.frozen
class Moment:
    """The state after the entry at a position, or after the last one up to a time."""

    index: int | None = None
    time_ms: int | None = None
    zone: tzinfo | None = attrs.field(default=None, eq=False)
    """For showing times; None is the local one."""

    def __str__(self) -> str:
        return f"position {self.index}" if self.time_ms is None else shown(self.time_ms, self.zone)


def shown(time_ms: int, zone: tzinfo | None = None) -> str:
    """Return a time with its offset from UTC, in a form that `moment` reads."""
    precision = "milliseconds" if time_ms % 1000 else "seconds"
    return (_EPOCH + time_ms * _MILLISECOND).astimezone(zone).isoformat(" ", precision)


def moment(given: At) -> Moment:
    """Return what a position, a datetime or a text means; a time without a zone is local.

    Raises:
        ValueError: it is none of these, or a time that occurs twice or never.
    """
    if isinstance(given, datetime):
        return _of_time(given)
    if type(given) is int and 0 <= given < 1 << 63:
        return Moment(given)
    if isinstance(given, str) and len(given) < 100:
        text = " ".join(inputs.unquote(given).split())
        if text.isascii() and text.isdecimal() and len(text) < 19:
            return Moment(int(text))
        if found := _relative(text) or _absolute(text):
            return _of_time(found)
    raise ValueError(f"{_EXPECTED}, observed {given!r:.80}")


def _relative(text: str) -> datetime | None:
    now = _EPOCH + time.time_ns() // 10**6 * _MILLISECOND
    if re.search(r"[0-9] ?M\b", text) and not text.isupper():  # it may mean months
        return None
    text = re.sub(r"([0-9]{1,4}) ?w(eeks?)?\b", lambda n: f"{7 * int(n[1])}d", text.lower())
    if text == "now":
        return now.astimezone()
    if text.endswith("ago") and not text.startswith("-"):
        span = re.sub(f"({'|'.join(_UNITS)})s?", lambda unit: _UNITS[unit[1]], text[:-3])
        with suppress(ValueError, OverflowError):
            return (now - int(inputs.duration(span, None) * 1000) * _MILLISECOND).astimezone()
    return None


def _absolute(text: str) -> datetime | None:
    zone = None
    if (named := _ZONE.fullmatch(text)) and named[2].upper() not in ("AGO", "AM", "PM"):
        text, name = named[1], named[2]
        try:
            zone = UTC if name.upper() in ("UTC", "GMT") else ZoneInfo(name)
        except (LookupError, ValueError, OSError):
            raise ValueError(f"expected a zone such as Europe/Berlin, observed {name!r}") from None
    text = re.sub(r"(^|[ T])([0-9]:)", r"\g<1>0\2", text.upper())
    if text[2:3] == ":":
        today: date = datetime.now(zone).date()
        text = f"{today} {text}"
    if not _TIME.fullmatch(text):
        return None
    try:
        found = datetime.fromisoformat(re.sub(r" (?=[+-][0-9]|Z$)", "", text))
        if found.tzinfo:
            return found.astimezone(zone) if zone else found
        first, second = (found.replace(tzinfo=zone, fold=fold) for fold in (0, 1))
        if first.timestamp() == second.timestamp():
            return first
    except (ValueError, OverflowError):
        return None
    raise ValueError(f"{found} occurs twice or never, as the clocks change; add an offset: +01:00")


def _of_time(value: datetime) -> Moment:
    try:
        time_ms = (value.astimezone(UTC) - _EPOCH) // _MILLISECOND
        shown(time_ms, value.tzinfo)
    except (OverflowError, ValueError, OSError):
        raise ValueError(f"{_EXPECTED}, observed {value}") from None
    return Moment(None, time_ms, value.tzinfo)
