"""An index of deadlines, such as those of timers or leases.

Each deadline is a row whose key holds the time and the *owner*: the id of the timer or lease. The
*front* of an index is a range of its first rows that is kept in memory.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import NamedTuple, TypeAlias

from dengine_sm.storage._rows import Rows

NEVER = (1 << 64) - 1
_PAGE = 64
_FRONT_ROWS = 256
"""About the most rows of one index that `Fronts` keeps in memory."""

_Row: TypeAlias = tuple[bytes, bytes]


class Deadlines:
    """An index of deadlines, such as those of timers or leases, stored as rows sorted by time.

    A row's key consists of the two bytes `prefix`, the time, and the id of the timer or lease,
    which is called the owner. Times are in `[0, NEVER)`.
    """

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        self.stop = prefix[:1] + bytes([prefix[1] + 1])
        """The first key after the rows of this index."""

    def key(self, due: int, owner: bytes) -> bytes:
        """Return the key of a deadline's row."""
        return self._prefix + due.to_bytes(8, "big") + owner

    def scan(self, rows: Rows, due: int = 0, owner: bytes = b"") -> Iterator[tuple[int, bytes]]:
        """Yield each deadline's time and the id of its timer or lease, the earliest first.

        The scan begins at the time `due` and the id `owner`. Callers should pass the latest start
        that they know, because an engine may be slow to skip the deleted rows of past deadlines.
        """
        scanned = rows.scan(self.key(due, owner), self.stop)
        return ((int.from_bytes(key[2:10], "big"), key[10:]) for key, _ in scanned)


class DuePage:
    """Finds the first deadline of an index repeatedly, while the due deadlines are being deleted.

    Opening a scan costs more than running most timers. So this reads up to 64 due deadlines at a
    time, and keeps their keys, which are called the page.
    """

    def __init__(self, index: Deadlines, rows: Rows) -> None:
        self._index = index
        self._rows = rows
        self._keys: list[bytes] = []

    def first(self, now: int, due: int, owner: bytes) -> tuple[int, bytes]:
        """Return the time and the owner of the earliest deadline; the time is `NEVER` without one.

        `due` and `owner` say where the search begins, as in `Deadlines.scan`. Only deadlines up to
        the time `now` are kept for later calls.
        """
        keys = self._keys
        while keys and self._rows.get(keys[0]) is None:
            del keys[0]

        if not keys:
            first_not_due = NEVER, b""
            for deadline in islice(self._index.scan(self._rows, due, owner), _PAGE):
                if deadline[0] > now:
                    first_not_due = deadline
                    break
                keys.append(self._index.key(*deadline))
            if not keys:
                return first_not_due

        return int.from_bytes(keys[0][2:10], "big"), keys[0][10:]

    def note_written(self, written: Iterable[bytes]) -> None:
        """Add newly written deadlines to the page, if they come before its last deadline.

        `written` may have the keys of any rows; those of other indexes or data are ignored.
        """
        if keys := self._keys:
            prefix = keys[-1][:2]
            last = keys[-1]
            for key in written:
                if prefix < key < last:
                    insort(keys, key)


class _Front(NamedTuple):
    """All rows of an index with `low <= key < high`, in key order. The list never changes."""

    low: bytes
    high: bytes
    rows: list[_Row]

    def after(self, changes: Mapping[bytes, bytes | None]) -> _Front:
        """Return these rows with a write's `changes` applied, cut to at most `_FRONT_ROWS`."""
        low, high, rows = self
        own_changes = {key: changes[key] for key in changes if low <= key < high}
        if not own_changes:
            return self

        rows = [row for row in rows if row[0] not in own_changes]
        rows += [(key, value) for key, value in own_changes.items() if value is not None]
        rows.sort()

        if len(rows) > _FRONT_ROWS:
            high, _ = rows[_FRONT_ROWS]
        return _Front(low, high, rows[:_FRONT_ROWS])


class Fronts:
    """Remembers the first rows of some indexes, so that scans pass each deleted row only once.

    An engine may be slow to skip deleted rows. Starting each scan at the last known deadline does
    not avoid them all, because the deleted rows of cancelled deadlines lie in the future. The
    search for the next deadline would pass those rows again after each earlier deadline.

    An instance describes the rows between two writes, and `after` returns its successor. So one
    thread may go on using an instance with a view of those rows, while another thread writes.
    """

    def __init__(self, indexes: Sequence[Deadlines]) -> None:
        self._indexes = indexes
        self._fronts: dict[bytes, _Front] = {}
        """The front of each index that has been scanned, by the `stop` of that index."""

    def after(self, changes: Mapping[bytes, bytes | None]) -> Fronts:
        """Return the fronts as they are after a write, and leave this instance unchanged."""
        successor = Fronts(self._indexes)
        for stop, front in self._fronts.copy().items():
            successor._fronts[stop] = front.after(changes)
        return successor

    def scan(self, rows: Rows, start: bytes, stop: bytes | None) -> Iterator[_Row]:
        """Do what `rows.scan` does, but take the first rows of an index from memory.

        `rows` must show the state that this instance describes, and no later write.
        """
        for index in self._indexes:
            if index.key(0, b"") <= start < index.stop == stop:
                return self._scan_index(rows, start, index.stop)
        return rows.scan(start, stop)

    def _scan_index(self, rows: Rows, start: bytes, stop: bytes) -> Iterator[_Row]:
        front = self._fronts.get(stop)
        if front is None or not front.low <= start <= front.high:
            front = _Front(start, start, [])
        yield from front.rows[bisect_left(front.rows, (start,)) :]

        while front.high < stop and len(front.rows) < _FRONT_ROWS:
            page = [*islice(rows.scan(front.high, stop), _PAGE)]
            high = page[-1][0] + b"\0" if len(page) == _PAGE else stop
            front = self._fronts[stop] = _Front(front.low, high, front.rows + page)
            yield from page

        if front.high < stop:
            yield from rows.scan(front.high, stop)
