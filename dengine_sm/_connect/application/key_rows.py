"""Recognizes the rows of idempotency keys. No query reads them, so a read cache can omit them."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping

from dengine_sm.application._containers import layout

_PREFIX_AT = 24
"""A container's header row has three 8-byte numbers, and then the key prefix of its items' rows.
This is the offset of that prefix.
"""


class KeyRows:
    """Recognizes the rows that hold the idempotency keys of one state.

    These rows share a key prefix, which is stored in the header row of the dict of idempotency
    keys. The header therefore has to be seen first: pass the rows in key order, or pass all rows of
    a write together.
    """

    def __init__(self) -> None:
        self._prefix = b""

    def has(self, key: bytes, row: bytes | None) -> bool:
        """Tell whether a row is an item or the header of the stored dict of idempotency keys.

        If it is the header, remember the prefix by which the items are recognized.
        """
        if key == layout.IDEMPOTENCY_KEYS:
            self._prefix = (row or b"")[_PREFIX_AT:]
            return True
        return bool(self._prefix) and key.startswith(self._prefix)

    def values_beside(self, keys: list[bytes], values: list[bytes]) -> list[bytes]:
        """Return `values` without the rows that store idempotency keys.

        `keys` has the row key of each value, and must be sorted.
        """
        header = layout.IDEMPOTENCY_KEYS
        position = bisect_left(keys, header)
        if keys[position : position + 1] == [header]:
            self.has(header, values[position])
        if not (prefix := self._prefix):
            return values
        first = bisect_left(keys, prefix)
        end = bisect_left(keys, True, first, key=lambda key: not key.startswith(prefix))
        return values[:first] + values[end:]

    def omitted_from(self, rows: Mapping[bytes, bytes | None]) -> Mapping[bytes, bytes | None]:
        """Return the rows of one write without the rows of idempotency keys."""
        if (header := layout.IDEMPOTENCY_KEYS) in rows:  # the header may come after its items
            self.has(header, rows[header])
        elif not self._prefix:
            return rows
        return {key: row for key, row in rows.items() if not self.has(key, row)}
