"""Remembers how many keys follow a page, so that the next page need not read them to count them.

A *page* is the answer to a range with a limit. In etcd's API, it includes the *count*: the number
of keys in the whole range. The number of keys between two bounds at one revision never changes, so
a page can derive its count from that of the page before it. Logged commands never use these counts;
see `_ranges.py`.
"""

from __future__ import annotations

from hashlib import sha256
from typing import NamedTuple, TypeAlias

from dengine_sm.kv._commands import Range
from dengine_sm.kv._execution import Applied
from dengine_sm.kv._history import records_since
from dengine_sm.kv._state import DEADLINES, State, stored_range
from dengine_sm.storage._rows import Rows

_GENERATION_COUNTS = 2048
"""The size at which the newer of the cache's two dicts replaces the older one.

A page adds four counts, of about 200 bytes each.
"""
_ROWS_PER_CHANGE = 8
"""About how many rows a scan passes in the time that it takes to look up one changed key."""
_LATEST = 0
"""A placeholder for the revision in a `_Name`. Under that name is a range's most recent count."""

_Name: TypeAlias = tuple[bytes, int]
"""The key of a count in the cache: the digest of a range's bounds, and a revision."""


class _Count(NamedTuple):
    revision: int
    keys: int


class PageCounts:
    """Caches the counts from recent pages of one state, outside the replicated state.

    Any thread may use it without a lock. Each step is one operation on a dict, and a race can only
    drop counts.
    """

    def __init__(self) -> None:
        self.is_outdated = False
        """Whether these counts must no longer be used.

        The machine sets this before it replaces its rows, because the new state can have other keys
        at the same revisions.
        """
        self._newer: dict[_Name, _Count] = {}
        self._older: dict[_Name, _Count] = {}

    def get(self, name: _Name) -> _Count | None:
        """Return a count, or None if it was never added or has been evicted."""
        return self._newer.get(name) or self._older.get(name)

    def add(self, name: _Name, count: _Count) -> None:
        """Add a count; when the newer generation is full, it replaces the older one."""
        newer = self._newer
        newer[name] = count
        if len(newer) >= _GENERATION_COUNTS:
            self._older = newer
            self._newer = {}


class PageCounter:
    """Looks up and collects the counts of ranges for the reads of one view of the engine.

    It has to be created before that view is opened.

    A count is filed under the first stored key of its range, and not under the request's key. So
    it does not matter how a client derives the start of a page from the page before it.

    Args:
        counts: the cache for the machine's state.
        applied: what the machine knows of that state now; the view may show a later one.
    """

    def __init__(self, counts: PageCounts, applied: Applied) -> None:
        self._counts = counts
        self._applied = applied
        self._noted: dict[_Name, _Count] = {}

    def can_count(self, rows: Rows, state: State, request: Range) -> bool:
        """Tell whether `recall` and `note` may be called for a request on the open view.

        They may not if the cache is outdated, or if the request reads the newest revision while
        expired keys may still be stored.
        """
        if self._counts.is_outdated:
            return False

        # A read of the newest revision hides the keys that have expired but are not deleted yet.
        # So its count can fall although the revision stays the same.
        is_earlier = 0 < request.revision < state.revision
        return is_earlier or not self._has_expired_keys(rows, state)

    def _has_expired_keys(self, rows: Rows, state: State) -> bool:
        applied = self._applied
        if not state.leases:
            return False
        if state.index == applied.state.index:
            return applied.has_expired_keys

        # The view may show later entries than `applied` does, but none of them can have added a
        # deadline before `earliest_ms`. The scan begins there, because a scan from the very first
        # deadline would have to skip the deleted rows of all leases that have ended.
        earliest_ms = min(applied.deadlines.next_due_ms, applied.state.elapsed_ms)
        start = DEADLINES.key(earliest_ms, b"")
        stop = DEADLINES.key(state.elapsed_ms + 1, b"")
        return any(rows.scan(start, stop))

    def recall(self, rows: Rows, state: State, request: Range, first: bytes) -> int | None:
        """Return the count of a range whose first stored key is `first`; None if it is unknown."""
        digest = _digest(first, request.end)
        revision = _revision_read(state, request)
        if count := self._counts.get((digest, revision)):
            return count.keys

        count = self._counts.get((digest, _LATEST))
        if count is None or revision != state.revision:
            return None

        _, stop = stored_range(request.key, request.end)
        return _updated(count, rows, state, first, stop)

    def note(self, state: State, request: Range, last: bytes, following: bytes, left: int) -> None:
        """Note the count for the next page, given that `left` keys remain after this page.

        `last` is the last stored key of this page, and `following` is the next one. Most clients
        continue with `following`, but some ask for `last` again, so both get a count.
        """
        revision = _revision_read(state, request)
        for first, keys in ((last, left + 1), (following, left)):
            digest = _digest(first, request.end)
            count = _Count(revision, keys)
            self._noted[digest, revision] = count
            self._noted[digest, _LATEST] = count

    def keep(self) -> None:
        """Add the noted counts to the cache, for later reads.

        Call this only after the view has been closed without an error. Until then, the view may
        have read from a database server that has lost confirmed writes.
        """
        for name, count in self._noted.items():
            self._counts.add(name, count)


def _revision_read(state: State, request: Range) -> int:
    """Return the revision that a request reads, which is the newest if it names none above 0."""
    # The revision can be -1, which passes `check_revision` until the first compaction.
    return request.revision if request.revision > 0 else state.revision


def _digest(first: bytes, end: bytes) -> bytes:
    """Return a fixed-size name for a range, so that the cache holds no long or purged keys."""
    return sha256(len(first).to_bytes(8, "big") + first + end).digest()


def _updated(
    count: _Count, rows: Rows, state: State, start: bytes, stop: bytes | None
) -> int | None:
    """Bring a count up to the newest revision, using the changes in the history.

    The result is None if the history lacks some of these changes, or if a scan would be faster.
    """
    if not state.compacted <= count.revision <= state.revision:
        return None

    most_changes = count.keys // _ROWS_PER_CHANGE
    if state.revision - count.revision > most_changes:
        return None

    existed: dict[bytes, bool] = {}
    records = records_since(rows, state, count.revision + 1)
    for changes, (_, _, stored, before) in enumerate(records, 1):
        if changes > most_changes:
            return None
        if start <= stored and (stop is None or stored < stop):
            existed.setdefault(stored, before is not None)

    existing = sum(rows.get(stored) is not None for stored in existed)
    return count.keys - sum(existed.values()) + existing
