"""Read views for sled, which has no read snapshots; `dengine_sm.kv.View` has the recipe."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator

from sortedcontainers import SortedDict

from dengine_sm_sled._sled import Database

_FIRST_PAGE_BYTES = 1 << 10
"""Many callers need only the first rows of a scan, so its pages begin small and grow."""
_MAX_PAGE_BYTES = 1 << 16


class SledView:
    """The live database, overlaid with the old values of the rows that have changed since.

    Args:
        database: the open database.
        lock: the lock that the engine holds during a write.
        on_close: tells the engine that this view needs no more old values.
    """

    def __init__(
        self, database: Database, lock: threading.Lock, on_close: Callable[[SledView], None]
    ) -> None:
        self._database = database
        self._lock = lock
        self._on_close = on_close

        # With a plain dict, each page of a scan would have to visit all old values.
        self._old: SortedDict[bytes, bytes | None] = SortedDict()

    def preserve(self, keys: Iterable[bytes]) -> None:
        """Keep the values of keys that are about to change. The caller holds the lock."""
        for key in keys:
            if key not in self._old:
                self._old[key] = self._database.get(key)

    def get(self, key: bytes) -> bytes | None:
        """Return the value that a key had when the view was opened."""
        with self._lock:
            return self._old[key] if key in self._old else self._database.get(key)

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of `[start, stop)` in key order. Writes go on between the pages."""
        page_bytes = _FIRST_PAGE_BYTES

        while stop is None or start < stop:
            rows, end = self._page(start, stop, page_bytes)
            yield from rows

            if end is None:
                return

            start = end
            page_bytes = min(4 * page_bytes, _MAX_PAGE_BYTES)

    def close(self) -> None:
        """Stop collecting old values, and free them."""
        with self._lock:
            self._on_close(self)
            self._old.clear()

    def _page(
        self, start: bytes, stop: bytes | None, page_bytes: int
    ) -> tuple[list[tuple[bytes, bytes]], bytes | None]:
        """Return the rows of a first part of the range, and the key before which that part ends."""
        with self._lock:
            live = self._database.page(start, stop, page_bytes)

            # Rows may have been deleted after the last live one, so the last page reaches `stop`.
            end = live[-1][0] + b"\0" if live else stop
            changed = self._old.irange(start, end, inclusive=(True, False))
            values = dict(live) | {key: self._old[key] for key in changed}

        rows = [(key, value) for key, value in values.items() if value is not None]
        return sorted(rows), end
