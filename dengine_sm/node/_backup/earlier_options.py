"""The names of options that a custom machine's data had noted earlier, for a restore of the past.

A directory has them in the file `.earlier-options`, and a backup mark in the setting
`earlier_options`. Both hold the CBOR of `as_stored`. See `node/_state/noted_options.py`.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from dengine_sm._base.codec import decode, encode
from dengine_sm._base.option_names import NotedOptions, options_from
from dengine_sm._base.system.shortage import suppress_unless_shortage
from dengine_sm.errors import StorageError
from dengine_sm.files import read_file, storage_errors, write_file

FILE = ".earlier-options"
SETTING = "earlier_options"


class Period(NamedTuple):
    """A note, which held for the log entries after those of the period before it."""

    last_index: int
    options: NotedOptions


def options_between(
    periods: Sequence[Period], latest: NotedOptions, first: int, last: int
) -> NotedOptions:
    """Return the options that any of the log entries `[first, last]` has run with."""
    found = NotedOptions()
    for period in periods:
        if period.last_index >= first:
            found |= period.options
        if period.last_index >= last:
            return found
    return found | latest


def as_stored(periods: Sequence[Period]) -> list[object]:
    """Return the value that is stored as CBOR."""
    return [[period.last_index, period.options.as_stored()] for period in periods]


def periods_from(stored: object) -> list[Period]:
    """Return the periods whose `as_stored` is `stored`; leave out any of another form."""
    periods = []
    for item in stored if isinstance(stored, list) else ():
        match item:
            case [int(last_index), note] if (options := options_from(note)) is not None:
                periods.append(Period(last_index, options))
    return periods


def read_periods(data_dir: Path) -> list[Period]:
    """Return a directory's periods, oldest first; none if its file is missing or damaged."""
    with suppress_unless_shortage(StorageError, ValueError):
        return periods_from(decode(read_file(data_dir / FILE)))
    return []


def write_periods(data_dir: Path, periods: Sequence[Period]) -> None:
    """Replace a directory's periods; none leave no file."""
    path = data_dir / FILE
    if periods:
        write_file(path, encode(as_stored(periods)))
    else:
        with storage_errors(path, "delete"):
            path.unlink(missing_ok=True)


def add_period(data_dir: Path, period: Period) -> None:
    """Add a period to a directory's durably, unless it has no log entry."""
    periods = read_periods(data_dir)
    if period.last_index > (periods[-1].last_index if periods else 0):
        write_periods(data_dir, [*periods, period])
