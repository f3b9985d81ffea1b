"""An index of deadlines. Each deadline is a row whose key holds the time and the owner."""

from __future__ import annotations

from collections.abc import Iterator

from dengine_sm.storage._rows import Rows

NEVER = (1 << 64) - 1


class Deadlines:
    """The deadlines under one prefix of two bytes; times are in `[0, NEVER)`."""

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        self._stop = prefix[:1] + bytes([prefix[1] + 1])

    def key(self, due: int, owner: bytes) -> bytes:
        """Return the key of a deadline's row."""
        return self._prefix + due.to_bytes(8, "big") + owner

    def scan(self, rows: Rows, due: int = 0, owner: bytes = b"") -> Iterator[tuple[int, bytes]]:
        """Yield the time and the owner of each deadline in order, from `(due, owner)` on.

        Callers should begin as late as they can: engines may be slow to pass over deleted rows.
        """
        found = rows.scan(self.key(due, owner), self._stop)
        return ((int.from_bytes(key[2:10], "big"), key[10:]) for key, _ in found)
