"""Finds the lease that expires next, while a chunk grants, renews and ends leases.

Each renewal and each expiry deletes a row of the stored deadlines, and an engine may be slow to
skip deleted rows. So the scan of the deadlines resumes where the last chunk has left it, and the
deadlines before that point are remembered in memory.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable
from itertools import islice
from typing import NamedTuple, TypeAlias

from dengine_sm.kv._state import DEADLINES
from dengine_sm.storage._deadlines import NEVER
from dengine_sm.storage._rows import Rows

Deadline: TypeAlias = tuple[int, bytes]
"""An elapsed time in ms, and the id of the lease that ends then."""

_NO_DEADLINE: Deadline = (NEVER, b"")
_PAGE_ROWS = 128
"""How many stored deadlines are read at a time.

A scan that reaches the last deadline may have to skip the deleted rows after it.
"""
_MOST_REMEMBERED = 256


class KnownDeadlines(NamedTuple):
    """What one chunk passes on to the next, so that the search for a deadline can resume.

    The default instance describes a state without leases.
    """

    scan_from: Deadline = _NO_DEADLINE
    """The deadline at which the scan of the stored rows resumes."""
    earlier: tuple[Deadline, ...] = ()
    """Each stored deadline before `scan_from`, in order, and perhaps some that were deleted."""

    @classmethod
    def read(cls, rows: Rows) -> KnownDeadlines:
        """Find the first deadline of a state."""
        return cls(next(DEADLINES.scan(rows), _NO_DEADLINE))

    @property
    def next_due_ms(self) -> int:
        """A time before which no lease expires.

        It may be too early, because the lease with this deadline may have been renewed or ended.
        """
        return (self.earlier[0] if self.earlier else self.scan_from)[0]


class DeadlineQueue:
    """Merges the stored deadlines with those that a chunk sets.

    Args:
        stored: the rows from before the chunk.
        known: what the previous chunk knew of the deadlines in those rows.
    """

    def __init__(self, stored: Rows, known: KnownDeadlines) -> None:
        self.next_due_ms = known.next_due_ms
        """A lower bound for the earliest deadline."""
        self._stored = stored
        self._known = known
        self._scan_from = known.scan_from
        self._earlier: list[Deadline] | None = None
        """The deadlines that the next scan will not find, in order: those that were read already,
        and those that this chunk has set. It is None until this chunk first needs the list.
        """

    def add(self, deadline: Deadline) -> None:
        """Add a deadline that the chunk has set."""
        insort(self._listed(), deadline)
        self.next_due_ms = min(self.next_due_ms, deadline[0])

    def first(self, get: Callable[[bytes], bytes | None]) -> Deadline:
        """Return the earliest deadline that is still valid, or `_NO_DEADLINE`.

        A deadline is valid if `get` still finds its row. Earlier, invalid deadlines are dropped.
        """
        while (deadline := self._peek()) != _NO_DEADLINE and get(DEADLINES.key(*deadline)) is None:
            self.drop_first()

        self.next_due_ms = deadline[0]
        return deadline

    def drop_first(self) -> None:
        """Remove the deadline that `first` has returned."""
        del self._listed()[0]

    def known(self) -> KnownDeadlines:
        """Return the `KnownDeadlines` with which the next chunk begins, once this one is stored."""
        earlier = self._earlier
        if earlier is None:
            return self._known

        scan_from = self._scan_from
        if len(earlier) > _MOST_REMEMBERED:
            scan_from = min(scan_from, earlier[_MOST_REMEMBERED])
        return KnownDeadlines(scan_from, tuple(earlier[: bisect_left(earlier, scan_from)]))

    def _listed(self) -> list[Deadline]:
        if self._earlier is None:
            self._earlier = [*self._known.earlier]
        return self._earlier

    def _peek(self) -> Deadline:
        listed = self._listed()
        if self._scan_from < (listed[0] if listed else _NO_DEADLINE):
            page = [*islice(DEADLINES.scan(self._stored, *self._scan_from), _PAGE_ROWS + 1)]
            self._scan_from = page.pop() if len(page) > _PAGE_ROWS else _NO_DEADLINE
            listed += page
            listed.sort()

        return listed[0] if listed else _NO_DEADLINE
