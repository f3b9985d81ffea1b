"""Estimates where a database has deleted rows, so that scans can avoid walking over them.

RocksDB keeps a marker for each deleted row until it compacts them. With python-rocksdb, the only
way to find these markers is to walk over them, which is slow.
"""

from __future__ import annotations

import threading
from bisect import bisect_left, bisect_right, insort
from collections import OrderedDict
from collections.abc import Mapping
from zlib import crc32

_ONE_IN = 32
"""One in this many deleted keys is sampled. A hash chooses them, so write patterns add no bias."""
_MOST_KEYS = 16_384
"""The size of the sample. It stands for the last 500,000 deletes, more than a memtable holds."""
_KEY_BYTES = 512
"""The sample keeps only so many bytes of a key, which limits its memory to about 10 MiB."""
_FEW_KEYS = 8
"""This many sampled keys stand for 256 deleted rows, which are cheap to skip in each direction."""


class RecentDeletes:
    """A sample of the keys that were deleted last.

    The sample only decides between two ways to read the same rows. So it may lack keys, and it may
    have keys that were written again or compacted.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._by_age: OrderedDict[bytes, None] = OrderedDict()
        self._sorted: list[bytes] = []

    def note_write(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Add about one in `_ONE_IN` of the keys that a write deletes to the sample."""
        for key, value in rows.items():
            if value is None and crc32(key) % _ONE_IN == 0:
                self._add(key[:_KEY_BYTES])

    def after_a_few(self, start: bytes) -> bytes | None:
        """Return a key that lies about 256 deleted rows after `start`; None if fewer follow."""
        with self._lock:
            position = bisect_right(self._sorted, start) + _FEW_KEYS
            return self._sorted[position] if position < len(self._sorted) else None

    def _add(self, key: bytes) -> None:
        with self._lock:
            if key in self._by_age:
                self._by_age.move_to_end(key)
                return

            self._by_age[key] = None
            insort(self._sorted, key)

            if len(self._sorted) > _MOST_KEYS:
                oldest, _ = self._by_age.popitem(last=False)
                del self._sorted[bisect_left(self._sorted, oldest)]
