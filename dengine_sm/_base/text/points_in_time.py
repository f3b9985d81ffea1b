"""Dates and times as people type them, and the points in a log's history that they name.

The table shows the accepted spellings of each kind of value:

    date            2030-01-31, 2030/1/31, 31.01.2030, 01/31/2030, 31 Jan 2030, January 31, 2030
    time of day     14:05, 14:05:30.25, 2:05 PM, 2pm
    zone            after a date and a time: Z, UTC, +01:00, UTC+1, Europe/Berlin
    point in time   a log index such as 1234, a date and time, now, 1.5 weeks ago, yesterday,
                    yesterday 14:05, or 14:05 for today

A text with two meanings is refused. `01/02/2030` may be in January or February. A change of the
clocks repeats or skips a time such as `2030-10-27 02:30 Europe/Berlin`, so that needs an offset.
"""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from time import time_ns
from typing import TypeAlias
from zoneinfo import ZoneInfo

import attrs

from dengine_sm._base.text import inputs

At: TypeAlias = int | str | datetime

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)
_EXPECTED = "expected a log index such as 1234, or a time such as '2030-01-31 14:05' or '10m ago'"
_DAYS = {"YESTERDAY": -1, "TODAY": 0, "": 0, "TOMORROW": 1}
_ISO_DATE = r"\d{4}-?W\d\d(?:-?\d)?|\d{8}"
_DATE_FORMATS = ("%Y %m %d", "%d %m %Y", "%m %d %Y", "%d %b %Y", "%b %d %Y", "%d %B %Y", "%B %d %Y")
_CLOCK = re.compile(
    r"T?(?P<hour>(?<=T)\d\d|\d\d(?!-\d\d$)|\d(?=:| ?[AP]))"
    r"(?::?(?P<minute>\d\d)(?::?(?P<second>\d\d(?:[.,]\d+)?))?)? ?(?:(?P<half>[AP])\.?M\.?)? ?"
    r"(?:(?P<utc>Z|UTC|GMT)?(?:(?P<sign>[+-])(?P<hours>\d\d|\d(?!\d))(?P<rest>:?[0-5]\d[:.\d]*)?)?)"
)
"""Matches a time of day with an optional offset from UTC. `fromisoformat` alone would take `14.05`
for a fraction, and `14-05` for an offset.
"""
_DATETIME = re.compile(
    rf"(?P<day>YESTERDAY|TODAY|TOMORROW|{_ISO_DATE}|\w+[-/., ]+\w+[-/., ]+\d+|(?=\d+(?::| ?[AP])))"
    r"(?:(?:^|,? (?:AT )?|_|(?=T))(?P<clock>T?\d.*))?"
)
_ZONE = re.compile(
    r"(?i)(.*?[\d.MYWZ]) *(?:\[|(?<= ))(?![AP]M$|UTC[+-]|GMT[+-](?!0$))([A-Z][\w+/-]+)\]?"
)


@attrs.frozen
class Moment:
    """A point in a log's history, given by either a log index or a time.

    It means the state after the entry at that index, or after the last entry up to that time.
    """

    index: int | None = None
    time_ms: int | None = None
    zone: tzinfo | None = attrs.field(default=None, eq=False)
    """The time zone in which times are shown; None is the local zone."""

    def __str__(self) -> str:
        return f"log index {self.index}" if self.time_ms is None else shown(self.time_ms, self.zone)


def shown(time_ms: int, zone: tzinfo | None = None) -> str:
    """Return a time with its offset from UTC, in a form that `moment` reads."""
    precision = "milliseconds" if time_ms % 1000 else "seconds"
    return (_EPOCH + time_ms * _MILLISECOND).astimezone(zone).isoformat(" ", precision)


def moment(given: At) -> Moment:
    """Return the `Moment` for a log index, a datetime or a text; a time without a zone is local.

    Raises:
        ValueError: the value names no point in time, or has two meanings.
    """
    if isinstance(given, datetime):
        return _of_time(given)
    if type(given) is int and 0 <= given < 1 << 63:
        return Moment(given)

    if isinstance(given, str) and len(given) < 100:
        text = " ".join(inputs.unquote(given).split())
        if text.isascii() and text.isdecimal() and len(text) < 19:
            return Moment(int(text))

        now = _EPOCH + time_ns() // 10**6 * _MILLISECOND
        text = "0s ago" if text.lower() == "now" else text
        with suppress(OverflowError):
            if not text.lower().endswith("ago"):
                return _of_time(datetime_of(text, is_here_and_now=True))
            if (ago_ms := int(inputs.duration(text[:-3].strip(), None) * 1000)) >= 0:
                return _of_time((now - ago_ms * _MILLISECOND).astimezone())

    raise ValueError(f"{_EXPECTED}, observed {given!r:.80}")


def date_of(text: str) -> date:
    """Parse a date with its year; raise ValueError if the text is no date, or is ambiguous."""
    if re.fullmatch(_ISO_DATE, text):  # `fromisoformat` alone would ignore two more digits
        return date.fromisoformat(text)

    words = re.sub(r"[-/., ]+", " ", text.strip())
    readings = set()
    for form in _DATE_FORMATS:
        with suppress(ValueError):
            readings.add(datetime.strptime(words, form).date())

    if len(readings) > 1:
        raise inputs.AmbiguousError(f"{text!r} may mean {min(readings)} or {max(readings)}")
    if not readings:
        raise ValueError(f"expected a date such as 2030-01-31, observed {text!r:.80}")
    return readings.pop()


def time_of(text: str) -> time:
    """Parse a time of day with an optional offset from UTC; raise ValueError for other text."""
    match = _CLOCK.fullmatch(text.strip().upper())
    if not match or (match["half"] and not 1 <= int(match["hour"]) <= 12):
        raise ValueError(f"expected a time such as 14:05 or 2:05 PM, observed {text!r:.80}")
    hour, minute, second, half, utc, sign, hours, rest = match.groups("")
    number = int(hour) % 12 if half else int(hour)
    if half == "P":
        number += 12
    offset = f"{sign}{hours:0>2}{rest}" if sign else utc and "Z"
    return time.fromisoformat(f"{number:02}:{minute:0>2}:{second:0>2}{offset}")


def datetime_of(given: str, *, is_here_and_now: bool = False) -> datetime:
    """Parse a date with an optional time and zone; raise ValueError if malformed or ambiguous.

    With `is_here_and_now`, the text may depend on this host's clock and zone: words such as
    `yesterday` are allowed, and a time without a zone is local time.
    """
    text = " ".join(given.split()) if len(given) < 100 else ""
    zone = None
    if zone_match := _ZONE.fullmatch(text):
        text = zone_match[1]
        name = zone_match[2]
        try:
            zone = UTC if name.upper() in ("UTC", "GMT") else ZoneInfo(name)
        except (LookupError, ValueError, OSError):
            raise ValueError(f"expected a zone such as Europe/Berlin, observed {name!r}") from None

    if not (parts := _DATETIME.fullmatch(text.upper())):
        raise ValueError(f"{_EXPECTED}, observed {given!r:.80}")

    clock = time_of(parts["clock"] or "00:00")
    if is_here_and_now and parts["day"] in _DAYS:
        day = datetime.now(clock.tzinfo or zone).date() + timedelta(_DAYS[parts["day"]])
    else:
        day = date_of(parts["day"])

    value = datetime.combine(day, clock)
    if value.tzinfo or not (zone or is_here_and_now):
        return value.astimezone(zone) if zone else value

    first_ms, second_ms = readings_ms(value, zone)
    if first_ms == second_ms:
        return value.replace(tzinfo=zone)

    both = " or ".join(shown(time_ms, zone) for time_ms in sorted((first_ms, second_ms)))
    raise inputs.AmbiguousError(f"{value} occurs twice or never, as clocks change; write {both}")


def readings_ms(local: datetime, zone: tzinfo | None) -> list[int]:
    """Convert a local time to milliseconds since 1970 in two ways, without fractions of a second.

    The first result uses the offset from UTC before a change of the clocks, and the second the
    offset after it. They are equal if the local time occurs once, ascend if it occurs twice, and
    descend if the change skips it.
    """
    whole = local.replace(microsecond=0, tzinfo=zone)
    return [int(whole.replace(fold=fold).timestamp()) * 1000 for fold in (0, 1)]


def _of_time(value: datetime) -> Moment:
    try:
        time_ms = (value.astimezone(UTC) - _EPOCH) // _MILLISECOND
        shown(time_ms, value.tzinfo)
    except (OverflowError, ValueError, OSError):
        raise ValueError(f"{_EXPECTED}, observed {value}") from None
    return Moment(None, time_ms, value.tzinfo)
