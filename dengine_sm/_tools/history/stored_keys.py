"""Reads the keys of a key-value store at the end of a log range, for `dump` and `export`."""

from collections.abc import Iterator
from pathlib import Path

from dengine_sm._tools.history.replay import keys_at
from dengine_sm._tools.history.source import LogRange
from dengine_sm.errors import UnsupportedError
from dengine_sm.kv._machine import keys_after_downtime

BOOKMARK = b"dengine-sm/load/"
"""The prefix of the bookmark, a key in which the state records how far a file is loaded."""


def is_key_value(log_range: LogRange) -> bool:
    """Return True for the data of a key-value store, and False for that of an application.

    Raise `UnsupportedError` for any other machine.
    """
    if not log_range.is_key_value and log_range.data_name is None:
        raise UnsupportedError(
            f"the data has the format {log_range.format!r}, expected keys and values, or a Machine"
        )
    return log_range.is_key_value


def keys_of(
    log_range: LogRange, scratch: Path, now_ms: int = 0
) -> Iterator[tuple[bytes, bytes, int | None]]:
    """Return the keys at the end of a log range, with their values and times to live in ms.

    The keys in which `load` records its progress are left out. So are those whose TTL has ended by
    the wall-clock time `now_ms`, if no node has run since the end of the range.
    """
    items = keys_after_downtime(keys_at(log_range, scratch).directory, now_ms)
    return (item for item in items if not item[0].startswith(BOOKMARK))
