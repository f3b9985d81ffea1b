"""Adds the changes of one chunk to the history, and keeps the history within its limit.

The history has a *record* for each change of a key, with the row that the key had before.

A delete copies the values of its keys into the history, which may be more than fits in memory. So
once a chunk's history exceeds 16 MiB, its rows are *written ahead*: they go to the engine one at a
time, while the chunk is still being executed. The keys and the bookkeeping row `STATE` still change
in one last write. Readers ignore the history above the revision in `STATE`, so the chunk stays
atomic.

If rows were written ahead for changes that never take effect, they are deleted before their
revision is used again: after an undone transaction, after a failed or cancelled chunk, and at a
start. Overwriting them is not enough, because a replay may divide the same records into other rows.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import islice, takewhile
from typing import NamedTuple, Protocol

from dengine_sm.kv._history import HISTORY_ROW_BYTES, HistoryRow, Pack, history_key
from dengine_sm.kv._revision_rise import NO_KEY, raise_revision
from dengine_sm.kv._state import State
from dengine_sm.log._revision_entry import Rise

RECORD_BYTES = 128
"""The rough bytes that a history record or an answer's entry takes beside its key and row."""
_TRIMMED_ROWS = 16
"""The most rows of compacted history that a chunk deletes, beyond one for each row that it adds."""
_HELD_BYTES = 16 << 20
"""The size of a chunk's history beyond which its rows are written ahead."""


class Store(Protocol):
    """The stored rows, as a chunk's history uses them."""

    @property
    def pack(self) -> Pack:
        """The function that makes a history row from lists of revisions, keys and previous rows."""

    def scan(self, start: bytes, stop: bytes, /) -> Iterator[tuple[bytes, bytes]]:
        """Yield rows from before the chunk; those that were written ahead may be among them."""

    def write_ahead(self, rows: Mapping[bytes, bytes | None], /) -> None:
        """Set or delete rows before the chunk's own write."""

    def written_ahead(self, key: bytes, /) -> bytes:
        """Return a row that `write_ahead` has set."""


class Savepoint(NamedTuple):
    """How far a `ChunkHistory` had come at one point, so that `roll_back` can return to it."""

    row_count: int
    chunk_bytes: int
    pending: HistoryRow


class ChunkHistory:
    """Collects the records of one chunk into rows of the history.

    Another node may divide the same records into other rows, because its chunks differ. The states
    of both nodes still count as equal.

    Args:
        store: has the rows from before the chunk.
        revision: the store's revision before the chunk.
        trimmed: the key before which all rows of the history are already deleted.
    """

    def __init__(self, store: Store, revision: int, trimmed: bytes) -> None:
        self.trimmed = trimmed
        self._store = store
        self._base_revision = revision
        self._rows: dict[bytes, bytes | None] = {}
        """The chunk's rows, in key order; None for a row that was written ahead."""
        self._chunk_bytes = 0
        self._pending = HistoryRow(store.pack)
        """The records that are in no row yet."""
        self._number = -1
        """The number of the latest change in the present revision; -1 before its first change."""

    def end_revision(self) -> None:
        """Let the next change begin a new revision."""
        self._number = -1

    def add_change(self, state: State, stored: bytes, before: bytes | None) -> None:
        """Record a key's previous row; a revision's first change increments `state.revision`."""
        if self._number < 0:
            state.revision += 1
        self._number += 1
        self._record(state, state.revision, self._number, stored, before)

    def add_puts(
        self, state: State, revisions: list[int], keys: list[bytes], before: list[bytes | None]
    ) -> None:
        """Record the previous rows of puts that each have a revision of their own.

        The history is kept within `history_bytes` as if `limit` were called after each put. This
        also advances the revision of `state`, and adds the new keys to its count of keys.
        """
        existing = [*filter(None, before)]
        state.revision = revisions[-1]
        state.keys += len(keys) - len(existing)

        data_bytes = len(b"".join(keys)) + sum(map(len, existing))
        size = RECORD_BYTES * len(keys) + data_bytes
        if size < HISTORY_ROW_BYTES and state.recent_bytes + size <= _half(state):
            state.recent_bytes += size
            if self._pending.add_many(revisions, keys, before, data_bytes):
                self._end_row()
            return

        for revision, stored, row in zip(revisions, keys, before, strict=True):
            self._record(state, revision, 0, stored, row)
            self.limit(state, revision)

    def add_rise(self, state: State, rise: Rise) -> None:
        """Raise the revision of a restored store, before any other change of the chunk."""
        raise_revision(state, rise)
        self._pending.add(state.revision, 0, NO_KEY, None)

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
        """Pack the pending records into a history row, if there are any.

        The row stays in memory, unless the chunk's earlier rows exceed `_HELD_BYTES`. In that case,
        it is written ahead together with all rows that are still in memory.
        """
        if not self._pending.revisions:
            return

        key, row = self._pending.take_row()
        is_large = self._chunk_bytes > _HELD_BYTES
        self._rows[key] = row
        # The in-memory engine's rows are tuples that copy no value, so their size does not count.
        if type(row) is bytes:
            self._chunk_bytes += len(row)

        if is_large:
            self._write_ahead()

    def _write_ahead(self) -> None:
        """Write the history rows that are still in memory to the engine, one at a time."""
        # These are always the last of the chunk's rows, so the search begins at the end.
        held = takewhile(lambda item: item[1] is not None, reversed(self._rows.items()))
        for key, row in [*held][::-1]:
            self._store.write_ahead({key: row})
            self._rows[key] = None

    def savepoint(self) -> Savepoint:
        """Note the present records, so that `roll_back` can drop all later ones."""
        return Savepoint(len(self._rows), self._chunk_bytes, self._pending.copy())

    def roll_back(self, savepoint: Savepoint) -> None:
        """Drop the records that were added after a savepoint, also from the store."""
        deletions: dict[bytes, bytes | None] = {}
        while len(self._rows) > savepoint.row_count:
            key, row = self._rows.popitem()
            if row is None:
                deletions[key] = None

        self._chunk_bytes = savepoint.chunk_bytes
        self._pending = savepoint.pending
        if deletions:
            self._store.write_ahead(deletions)

    def discard(self) -> None:
        """Drop all records of a chunk that has failed."""
        self.roll_back(Savepoint(0, 0, HistoryRow()))

    def scan(self, start: bytes, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the history's rows in a range of keys, including those of this chunk."""
        self._end_row()
        yield from self._scan_stored(start, stop)

        for key, row in self._rows.items():
            if start <= key < stop:
                yield key, self._store.written_ahead(key) if row is None else row

    def _scan_stored(self, start: bytes, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Return the rows of earlier chunks in a range of keys."""
        stop = min(stop, history_key(self._base_revision + 1))
        return self._store.scan(start, stop) if start < stop else iter(())

    def finish(self, state: State) -> dict[bytes, bytes | None]:
        """Return the history's part of the chunk's last write.

        It has the new rows that were not written ahead, and None for some compacted rows to delete.
        """
        self._end_row()
        rows: dict[bytes, bytes | None] = {key: row for key, row in self._rows.items() if row}

        if state.compacted > 0 and self.trimmed < (stop := history_key(state.compacted)):
            rows.update(dict.fromkeys(self._trim(stop)))
        return rows

    def _trim(self, stop: bytes) -> list[bytes]:
        """Return the keys of some compacted history rows to delete, and advance `trimmed`.

        All these keys are before `stop`, which is the first key that readers still need.
        """
        # The limit grows with the chunk, or large chunks would add more rows than they delete.
        most_rows = _TRIMMED_ROWS + len(self._rows)
        stored = [key for key, _ in islice(self._scan_stored(self.trimmed, stop), most_rows)]
        self.trimmed = stored[-1] if len(stored) == most_rows else stop

        return stored + [key for key in self._rows if key < stop]


def _half(state: State) -> int:
    return state.limits.history_bytes // 2
