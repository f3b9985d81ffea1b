"""An index of deadlines. Each deadline is a row whose key holds the time and the owner."""

from __future__ import annotations

from collections.abc import Iterator

from dengine_sm.storage._rows import Rows

NEVER = (1 << 64) - 1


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
