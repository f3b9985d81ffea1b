"""The deadlines of leases in the order of their times, while a chunk changes them."""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from typing import TypeAlias

from dengine_sm.kv._state import DEADLINES
from dengine_sm.storage._deadlines import NEVER
from dengine_sm.storage._rows import Rows

Deadline: TypeAlias = tuple[int, bytes]
"""An elapsed time in ms, and the id of the lease that ends then."""

NO_DEADLINE: Deadline = (NEVER, b"")


class DeadlineQueue:
    """Merges the stored deadlines with those that a chunk sets.

    Args:
        stored: the rows from before the chunk.
        next_due: a lower bound for the earliest stored deadline.
    """

    def __init__(self, stored: Rows, next_due: Deadline) -> None:
        self.next_due = next_due
        """A lower bound for the earliest deadline.

        Its lease may have been renewed or ended since, so nothing has to be due at that time.
        """
        self._stored = stored
        self._new: list[Deadline] = []
        self._scan: Iterator[Deadline] | None = None
        self._next_stored: Deadline | None = None

    def add(self, deadline: Deadline) -> None:
        """Add a deadline that the chunk has set."""
        heapq.heappush(self._new, deadline)
        self.next_due = min(self.next_due, deadline)

    def first(self) -> Deadline:
        """Return the earliest deadline, which also becomes `next_due`."""
        if self._scan is None:
            self._scan = DEADLINES.scan(self._stored, *self.next_due)
        if self._next_stored is None:
            self._next_stored = next(self._scan, NO_DEADLINE)

        self.next_due = min(self._new[0] if self._new else NO_DEADLINE, self._next_stored)
        return self.next_due

    def remove_first(self) -> None:
        """Remove the deadline that `first` has just returned."""
        if self._next_stored == self.next_due:
            self._next_stored = None
        if self._new and self._new[0] == self.next_due:
            heapq.heappop(self._new)
