"""Reads a history backwards, in growing steps, for a command that needs only its end.

A log can only be read forwards from a snapshot. A *stretch* is a snapshot with the entries up to
the next snapshot. Each step lies within one stretch, so only one stretch is open at a time.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack

from dengine_sm._base.text.points_in_time import Moment
from dengine_sm._tools.history.source import LogRange
from dengine_sm.backup import TargetUnavailableError
from dengine_sm.cli._history_options import read_range
from dengine_sm.cli._node_client import Ask
from dengine_sm.errors import ConfigError, SnapshotError, StorageError

_GROWTH = 16
"""By how much each step is longer than the last. Steps are few, because each replays its stretch
from the snapshot.
"""


def read_backwards(
    ask: Ask, newest: LogRange, since: Moment, size: int, read: Callable[[LogRange], bool]
) -> None:
    """Call `read` with consecutive parts of a history, the newest first, until it returns True.

    Args:
        ask: the target.
        newest: the newest stretch. Its `first` is the position at which to stop, and may be before
            its snapshot.
        since: the moment for which that position stands.
        size: the number of entries in the first step.
        read: takes the entries after a part's first position, and tells whether it has enough.
    """
    first = newest.first.index
    last = newest.last.index
    stretch = newest

    with ExitStack() as open_stretch:

        def reopen(start: Moment) -> LogRange:
            open_stretch.close()
            reading = read_range(ask, start, Moment(last), is_quiet=True)
            return open_stretch.enter_context(reading)[0]

        while True:
            try:
                if first < last == stretch.snapshot_index:
                    stretch = reopen(Moment(last - 1))
                    first = max(first, stretch.oldest.index)  # a node may have purged meanwhile

                after = max(first, stretch.snapshot_index, last - size)
                if read(stretch.between(after, last)) or after == first:
                    return
            except TargetUnavailableError:
                raise
            except (ConfigError, SnapshotError, StorageError):
                # The rest may still be readable from its beginning. A backup then leaves out the
                # history before a gap, and a snapshot of an old format is not needed.
                read(reopen(since))
                return

            last = after
            size *= _GROWTH
