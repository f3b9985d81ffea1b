"""Decides whether a deletion is followed by a compaction, which frees its space and erases it.

etcd never merges compactions, and each one walks through all retained records. A log with a long
retention has many records and snapshots. If each of its deletions asked for a compaction, the
compactions would queue up, and etcd would free its space ever later.

A *page* is a group of consecutive records that are deleted together; see `_store.py`.
"""

from __future__ import annotations

from enum import Enum, auto

FEW_SNAPSHOTS = 4
"""A log with at most this many snapshots has a short history, and compacts after each deletion.

A purge, or a log without a retention, keeps two snapshots. The other two allow for uploads.
"""


class Compact(Enum):
    """When to ask etcd for a compaction."""

    NOW = auto()
    IF_IDLE = auto()
    """Now, unless a compaction is under way."""
    LATER = auto()


def when_to_compact(snapshots: int, deleted_pages: range, retained_pages: int) -> Compact:
    """Decide on a compaction after a deletion.

    Args:
        snapshots: how many snapshots are still stored; all numbers above `FEW_SNAPSHOTS` mean the
            same.
        deleted_pages: the numbers of the pages of records that were just deleted, if any.
        retained_pages: how many full pages remain.
    """
    if snapshots <= FEW_SNAPSHOTS:
        return Compact.NOW

    step = _step(retained_pages)
    passes_a_multiple = deleted_pages.start // step < deleted_pages.stop // step
    return Compact.IF_IDLE if passes_a_multiple else Compact.LATER


def _step(retained_pages: int) -> int:
    """Return the largest power of two that is at most an eighth of the pages, but at least 1.

    In a log with many snapshots, a compaction is due when the number of the oldest page passes a
    multiple of this step. A multiple of one step is also a multiple of all smaller steps. So the
    hosts agree on when to compact without shared state, even while the log grows or shrinks.
    """
    eighth = max(1, retained_pages // 8)
    return 1 << (eighth.bit_length() - 1)
