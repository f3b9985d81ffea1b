"""Records what a watched query has read, so that it runs again only when that has changed."""

from __future__ import annotations

from dengine_sm._base.watched_rows import ReadSet, part_hash
from dengine_sm.storage._overlay import Overlay
from dengine_sm.storage._rows import Rows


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
    return any(part_hash(get(key), start) != read_hash for (key, start), read_hash in read.items())
