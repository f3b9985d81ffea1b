"""Records what a watched query has read, so that it runs again only when that has changed."""

from __future__ import annotations

from typing import TypeAlias

from dengine_sm.storage._overlay import Overlay
from dengine_sm.storage._rows import Rows

ReadSet: TypeAlias = dict[tuple[bytes, int], int]
"""A hash of each row that was read, by its key and the offset from which it was read.

It is empty before a watched query's first run, and if the result depends on more than rows, such as
the time.
"""


class Recording(Overlay):
    """An overlay that records each row that a watched query reads in a `ReadSet`."""

    def __init__(self, rows: Rows, read: ReadSet) -> None:
        super().__init__(rows)
        self._read = read

    def get(self, key: bytes) -> bytes | None:
        row = super().get(key)
        self._read[key, 0] = hash(row)
        return row

    def get_from(self, key: bytes, start: int) -> bytes | None:
        part = super().get_from(key, start)
        self._read[key, start] = hash(part)
        return part


def has_changed(read: ReadSet, rows: Rows) -> bool:
    """Tell whether a watched query could return something else if it ran on `rows`.

    It could if a row that the query has read differs in `rows`, or if `read` is empty.
    """
    if not read:
        return True

    get = rows.get
    for (key, start), row_hash in read.items():
        row = get(key)
        if hash(row and row[start:]) != row_hash:
            return True
    return False
