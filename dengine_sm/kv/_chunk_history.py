"""Adds the changes of one chunk to the history, and keeps the history within its limit."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

from dengine_sm.kv._history import HISTORY_ROW_BYTES, HistoryRow, Pack, history_key
from dengine_sm.kv._state import State
from dengine_sm.storage._rows import Rows

RECORD_BYTES = 128
"""The rough bytes that a history record or an answer's entry takes beside its key and row."""
_TRIMMED_ROWS = 16
"""The most rows of compacted history that one chunk deletes."""


class Savepoint(NamedTuple):
    """What `ChunkHistory.roll_back` restores."""

    row_count: int
    pending: HistoryRow


class ChunkHistory:
    """Collects the records of one chunk into rows of the history.

    Another node may divide the same records into other rows, because its chunks differ. The states
    of both nodes still count as equal.

    Args:
        stored: the rows from before the chunk.
        pack: makes a row from its columns.
        trimmed: the key before which all rows of the history are already deleted.
    """

    def __init__(self, stored: Rows, pack: Pack, trimmed: bytes) -> None:
        self.trimmed = trimmed
        self._stored = stored
        self._rows: dict[bytes, bytes] = {}
        """The chunk's rows, in key order."""
        self._pending = HistoryRow(pack)
        """The records that are in no row yet."""
        self._number = -1
        """The number of the latest change in the present revision; -1 before its first change."""

    def end_revision(self) -> None:
        """Let the next change begin a new revision."""
        self._number = -1

    def add_change(self, state: State, stored: bytes, before: bytes | None) -> None:
        """Record a key's previous row; the first change of a revision raises that of `state`."""
        if self._number < 0:
            state.revision += 1
        self._number += 1
        self._record(state, state.revision, self._number, stored, before)

    def add_puts(
        self, state: State, revisions: list[int], keys: list[bytes], before: list[bytes | None]
    ) -> None:
        """Record puts that each have a revision of their own, and apply the limit after each."""
        size = RECORD_BYTES * len(keys) + len(b"".join(keys)) + sum(map(len, filter(None, before)))
        if size < HISTORY_ROW_BYTES and state.recent_bytes + size <= _half(state):
            state.recent_bytes += size
            if self._pending.add_many(revisions, keys, before):
                self._end_row()
            return

        for revision, stored, row in zip(revisions, keys, before, strict=True):
            self._record(state, revision, 0, stored, row)
            self.limit(state, revision)

    def limit(self, state: State, revision: int) -> None:
        """Keep the history within `history_bytes`, by giving up its older half when that is due.

        The revision `state.middle` divides the history into an older and a newer part. When the
        newer part exceeds half of the limit, the older part is compacted, and `revision` becomes
        the new dividing point.
        """
        if state.recent_bytes > _half(state):
            state.compacted = max(state.compacted, state.middle)
            state.middle = revision
            state.recent_bytes = 0

    def _record(
        self, state: State, revision: int, number: int, stored: bytes, before: bytes | None
    ) -> None:
        state.recent_bytes += RECORD_BYTES + len(stored) + len(before or b"")
        if self._pending.add(revision, number, stored, before):
            self._end_row()

    def _end_row(self) -> None:
        """Pack the pending records into a row."""
        if self._pending.revisions:
            key, row = self._pending.take_row()
            self._rows[key] = row

    def savepoint(self) -> Savepoint:
        """Note the present records, so that `roll_back` can drop all later ones."""
        return Savepoint(len(self._rows), self._pending.copy())

    def roll_back(self, savepoint: Savepoint) -> None:
        """Drop the records that were added after a savepoint."""
        while len(self._rows) > savepoint.row_count:
            self._rows.popitem()
        self._pending = savepoint.pending

    def scan(self, start: bytes, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the history's rows in a range of keys, including those of this chunk."""
        self._end_row()
        yield from self._stored.scan(start, stop)

        for key, row in self._rows.items():
            if start <= key < stop:
                yield key, row

    def finish(self, state: State) -> dict[bytes, bytes | None]:
        """Return the rows that the chunk adds to the history, and the compacted ones to delete."""
        self._end_row()
        rows: dict[bytes, bytes | None] = {**self._rows}

        stop = history_key(max(state.compacted, 0))
        if self.trimmed < stop:
            old = [key for key, _ in islice(self.scan(self.trimmed, stop), _TRIMMED_ROWS)]
            rows.update(dict.fromkeys(old))
            self.trimmed = old[-1] if len(old) == _TRIMMED_ROWS else stop

        return rows


def _half(state: State) -> int:
    return state.limits.history_bytes // 2
