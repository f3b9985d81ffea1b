"""Recognizes the rows of idempotency keys. No query reads them, so a read cache can omit them."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping

from dengine_sm.application._containers import layout

_PREFIX_AT = 24
"""The offset of the prefix of a container's rows in its header, which begins with three numbers."""


class KeyRows:
    """Recognizes the rows that hold the idempotency keys of one state.

    It learns their prefix from the header row of their container, so it has to see the rows in key
    order, or one whole write at a time.
    """

    def __init__(self) -> None:
        self._prefix = b""

    def has(self, key: bytes, row: bytes | None) -> bool:
        """Tell whether a row holds an idempotency key, or is the header of their container."""
        if key == layout.IDEMPOTENCY_KEYS:
            self._prefix = (row or b"")[_PREFIX_AT:]
            return True
        return bool(self._prefix) and key.startswith(self._prefix)

    def values_beside(self, keys: list[bytes], values: list[bytes]) -> list[bytes]:
        """Return the values of a block of rows in key order, without the idempotency keys."""
        at = bisect_left(keys, header := layout.IDEMPOTENCY_KEYS)
        if keys[at : at + 1] == [header]:
            self.has(header, values[at])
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
