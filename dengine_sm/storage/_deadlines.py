"""An index of deadlines. Each deadline is a row whose key holds the time and the owner."""

from __future__ import annotations

from bisect import insort
from collections.abc import Iterable, Iterator
from itertools import islice

from dengine_sm.storage._rows import Rows

NEVER = (1 << 64) - 1
_PAGE = 64


class Deadlines:
    """An index of deadlines, such as those of timers or leases, stored as rows sorted by time.

    A row's key consists of the two bytes `prefix`, the time, and the id of the timer or lease,
    which is called the owner. Times are in `[0, NEVER)`.
    """

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        self._stop = prefix[:1] + bytes([prefix[1] + 1])

    def key(self, due: int, owner: bytes) -> bytes:
        """Return the key of a deadline's row."""
        return self._prefix + due.to_bytes(8, "big") + owner

    def scan(self, rows: Rows, due: int = 0, owner: bytes = b"") -> Iterator[tuple[int, bytes]]:
        """Yield each deadline's time and the id of its timer or lease, the earliest first.

        The scan begins at the time `due` and the id `owner`. Callers should pass the latest start
        that they know, because an engine may be slow to skip the deleted rows of past deadlines.
        """
        found = rows.scan(self.key(due, owner), self._stop)
        return ((int.from_bytes(key[2:10], "big"), key[10:]) for key, _ in found)


class DuePage:
    """Finds the first deadline of an index again and again, while the due ones are being deleted.

    Opening a scan costs more than most timers do, so this reads a page of due deadlines at a time.
    """

    def __init__(self, index: Deadlines, rows: Rows) -> None:
        self._index, self._rows = index, rows
        self._keys: list[bytes] = []

    def first(self, now: int, due: int, owner: bytes) -> tuple[int, bytes]:
        """Return the first item of `Deadlines.scan`, or the time `NEVER` if there is none."""
        keys = self._keys
        while keys and self._rows.get(keys[0]) is None:
            del keys[0]
        if not keys:
            later = NEVER, b""
            for one in islice(self._index.scan(self._rows, due, owner), _PAGE):
                if one[0] > now:
                    later = one
                    break
                keys.append(self._index.key(*one))
            if not keys:
                return later
        return int.from_bytes(keys[0][2:10], "big"), keys[0][10:]

    def note_written(self, written: Iterable[bytes]) -> None:
        """Add the deadlines that belong into the page, given the keys of any rows that were set."""
        if keys := self._keys:
            prefix, last = keys[-1][:2], keys[-1]
            for key in written:
                if prefix < key < last:
                    insort(keys, key)
