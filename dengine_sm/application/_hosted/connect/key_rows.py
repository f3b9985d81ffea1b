"""Recognizes the rows of idempotency keys. No query reads them, so a replica can omit them."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping

from dengine_sm.application._containers import layout

_PREFIX_AT = 24
"""A container's header has three numbers, and then the prefix of its rows."""


class KeyRows:
    """Follows the keys' container through the rows of one state, in key order or by chunks."""

    def __init__(self) -> None:
        self._prefix = b""

    def has(self, key: bytes, row: bytes | None) -> bool:
        """Tell whether a row is the container's header, or an item under the last header."""
        if key == layout.IDEMPOTENCY_KEYS:
            self._prefix = (row or b"")[_PREFIX_AT:]
            return True
        return bool(self._prefix) and key.startswith(self._prefix)

    def values_beside(self, keys: list[bytes], values: list[bytes]) -> list[bytes]:
        """Return the values of the other rows in a block, which is in key order."""
        at = bisect_left(keys, header := layout.IDEMPOTENCY_KEYS)
        if keys[at : at + 1] == [header]:
            self.has(header, values[at])
        if not (prefix := self._prefix):
            return values
        first = bisect_left(keys, prefix)
        end = bisect_left(keys, True, first, key=lambda key: not key.startswith(prefix))
        return values[:first] + values[end:]

    def omitted_from(self, rows: Mapping[bytes, bytes | None]) -> Mapping[bytes, bytes | None]:
        """Return the other rows of a write."""
        if (header := layout.IDEMPOTENCY_KEYS) in rows:  # it may follow its items
            self.has(header, rows[header])
        elif not self._prefix:
            return rows
        return {key: row for key, row in rows.items() if not self.has(key, row)}
