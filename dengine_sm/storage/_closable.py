"""A read view that may be closed while user code in another thread still reads."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import NoReturn

from dengine_sm.storage._store import refuse
from dengine_sm.storage.engine import View


class ClosableView:
    """Wraps a view, and refuses every read after `close`.

    `close` waits only for the row that is being read, and not for the end of a scan.
    """

    def __init__(self, view: View) -> None:
        self._view: View | None = view
        self._lock = threading.RLock()

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a row, or None."""
        with self._lock:
            return self._view.get(key) if self._view is not None else self._refuse()

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of a range, in key order."""
        rows = None
        while True:
            with self._lock:
                view = self._view if self._view is not None else self._refuse()
                rows = rows or iter(view.scan(start, stop))
                row = next(rows, None)
            if row is None:
                return
            yield row

    def close(self) -> None:
        """Close the view; any thread may call this."""
        with self._lock:
            view, self._view = self._view, None
            if view is not None:
                view.close()

    def _refuse(self) -> NoReturn:
        refuse()
