"""The in-memory engine: a dict, with views that keep the old values of overwritten rows."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any
from weakref import ref

from sortedcontainers import SortedList

from dengine_sm._base.concurrency.nested_queries import holding
from dengine_sm._base.system.platform import IS_FREE_THREADED
from dengine_sm.storage._gc_freeze import untracked
from dengine_sm.storage._rows import DATA
from dengine_sm.storage._sorting import RUN, sorted_parts
from dengine_sm.storage.engine import Engine

_PAGE = 1024
_REORDER_SHARE = 4
"""Inserting one key into the sorted list takes as long as sorting about this many keys anew."""
_STEP = 2048
"""The number of rows that `write_in_steps` deletes in one step."""
_ROW_BYTES = 128
"""The rough bytes that a row takes beside its value: a short key, two objects, and a dict slot."""


class MemoryView:
    """Shows the rows of a `MemoryEngine` as they were when the view was opened.

    The view keeps the old values of the keys that were written since, and reads all other keys from
    the engine's live rows.
    """

    def __init__(self, engine: MemoryEngine, rows: dict[bytes, bytes | None]) -> None:
        self._engine = engine
        self._rows = rows
        self.overwritten: dict[bytes, bytes | None] = {}
        """For each key that was written since the view was opened, the value that it had before."""
        self.deleted: SortedList[bytes] | None = None
        self.is_ordered = False
        """Whether a scan of this view has already brought the engine's sorted list of keys up to
        date.

        Once is enough, because the view does not show keys that are written later.
        """

    def get(self, key: bytes) -> bytes | None:
        """Return the value that the key had when the view was opened."""
        # The live value is read first. The writer saves an old value in `overwritten` before it
        # changes the row, so if the live value is too new, the old one is already there.
        live = self._rows.get(key)
        return self.overwritten.get(key, live)

    def scan(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of a range, in key order."""
        while True:
            keys, is_last = self._engine.page(start, stop, self)
            for key in keys:
                value = self.get(key)
                if value is not None:
                    yield key, value
            if is_last:
                return
            start = keys[-1] + b"\0"

    def irange(self, *bounds: Any) -> Iterable[bytes]:
        """Return the keys of a range that were deleted since the view was opened."""
        return self.deleted.irange(*bounds) if self.deleted else ()

    def close(self) -> None:
        """Tell the engine to stop saving old values for this view."""
        self._engine.forget(self)


class _ViewInSteps(MemoryView):
    """A view that was opened during `write_in_steps`, and shows that write as already complete."""

    def __init__(
        self,
        engine: MemoryEngine,
        rows: dict[bytes, bytes | None],
        written: Mapping[bytes, bytes | None],
    ) -> None:
        super().__init__(engine, rows)
        self._written = written

    def get(self, key: bytes) -> bytes | None:
        return self._written[key] if key in self._written else super().get(key)


class MemoryEngine(Engine):
    """Keeps rows in a dict, and keeps the keys sorted once a range has been scanned."""

    has_checksums = True
    skips_preflight = True
    """Turns off the test in which a starting node checks that an engine behaves like a dict. This
    engine is a dict.
    """
    pack = staticmethod(untracked)
    """The function that turns a tuple of changes into a row of the key-value store's history.

    Engines on disk encode the tuple. This engine keeps the tuple itself, which saves copying values
    that are in memory already.
    """

    def __init__(self, directory: Path) -> None:
        self._lock = threading.RLock()
        self._ordering = threading.Lock()
        self.open()

    def open(self) -> None:
        """Start with no rows."""
        self._rows: dict[bytes, bytes | None] = {}
        self._value_bytes = 0
        self._views: set[ref[MemoryView]] = set()
        """Weak references to the open views, for which each write saves the values that it
        overwrites.

        They are weak because a reader that is interrupted, as by Ctrl-C, may never close its view.
        """
        self._bookkeeping: SortedList[bytes] = SortedList()
        """The keys of the machine's internal rows, which are those below `DATA`, in sorted order.

        All other keys are sorted only when a scan needs them, which can take long. These keys are
        kept sorted at all times, because applying a chunk scans them and must not wait.
        """
        self._order: SortedList[bytes] | None = None
        self._unordered: set[bytes] | None = None
        self._in_steps: Mapping[bytes, bytes | None] | None = None
        """The rows that `write_in_steps` is writing; None while it does not run.

        That method deletes rows a few at a time. Readers look here first, so that they see the
        whole write at once.
        """
        self._updating = threading.RLock()
        """Held while a write changes `_rows`. Without the GIL, `get` has to wait for it."""
        # With the GIL, `get` becomes the dict's own method, because a call of a wrapper costs as
        # much as the read.
        get = partial(_locked_get, self._rows, self._updating)
        self.get = get if IS_FREE_THREADED else self._rows.get  # type: ignore[method-assign, assignment]

    @property
    def size_bytes(self) -> int:
        """An estimate of the memory that the rows take, without the history of changes."""
        return self._value_bytes + _ROW_BYTES * len(self._rows)

    def close(self) -> None:
        """Drop all rows."""
        self.open()

    def take_rows(self, other: MemoryEngine) -> None:
        """Take over the rows of another engine, in constant time; neither may be in use."""
        self._rows = other._rows
        self._value_bytes = other._value_bytes
        self._updating = other._updating
        self._bookkeeping = other._bookkeeping
        self._order = other._order
        self._unordered = other._unordered
        self.get = other.get  # type: ignore[method-assign]

        other.open()

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key."""
        return self._rows.get(key)

    def value(self, key: bytes, start: int = 32) -> bytes | None:
        """Return a key's value without its first `start` bytes; None if the key is absent.

        The default of 32 bytes is the header that the key-value store puts before each value.
        """
        if (written := self._in_steps) is None:
            row = self.get(key)
        else:
            with self._lock:  # waits until the first step of `write_in_steps` is complete
                row = written.get(key, self._rows.get(key))
        return None if row is None else row[start:]

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values of several keys."""
        return [*map(self._rows.get, keys)]

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Set rows, and delete those whose value is None; all readers see that as one step."""
        live = self._rows
        with self._lock:
            removed_keys = () if all(rows.values()) else [key for key in rows if rows[key] is None]
            for view_ref in [*self._views]:
                if (view := view_ref()) is None:
                    continue
                overwritten = view.overwritten
                for key in rows:
                    if key not in overwritten:
                        overwritten[key] = live.get(key)
                if deleted_keys := [key for key in removed_keys if key in live]:
                    view.deleted = view.deleted or SortedList()
                    view.deleted.update(deleted_keys)

            for key in rows:
                if key >= DATA:
                    continue
                if rows[key] is None:
                    self._bookkeeping.discard(key)
                elif key not in live:
                    self._bookkeeping.add(key)

            # `map` is faster, but holds the interpreter lock until it ends. So a large write uses a
            # generator, which lets other threads run.
            old_values = map(live.get, rows) if len(rows) < RUN else (live.get(key) for key in rows)
            self._value_bytes -= sum(map(len, filter(None, old_values)))
            self._value_bytes += sum(map(len, filter(None, rows.values())))
            if self._unordered is not None:
                self._unordered.update(rows)
                if len(self._unordered) > RUN:
                    self._drop_outdated_order()

            # Readers in other threads see this update as one step, and take None for an absent key.
            with self._updating:
                live.update(rows)

            # Hide the dict from the garbage collector, whose passes over it would pause the
            # program. Python 3.14 tracks every dict, even one that holds only bytes.
            untracked(live)
            for key in removed_keys:
                del live[key]

    def write_in_steps(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Do what `write` does, without keeping readers waiting while many rows are deleted.

        For `value` and views, all rows change at once. `get` and `get_many` may find a deleted row
        until this returns. The caller must not change `rows` afterwards.
        """
        set_rows = {key: value for key, value in rows.items() if value is not None}
        removed_keys = (key for key, value in rows.items() if value is None)
        with self._lock:
            self._in_steps = rows
            self.write(set_rows)

        while step := dict.fromkeys(islice(removed_keys, _STEP)):
            self.write(step)
            if self._order is not None:
                # Remove each step's keys from the sorted list now. Otherwise the next scan would
                # have to remove all of them at once.
                with self._ordering:
                    self._update_order()

        self._in_steps = None

    def flush(self) -> None:
        """Do nothing: the node's log and snapshots keep this state."""

    def view(self) -> MemoryView:
        """Return a view of the present rows, which later writes do not change."""
        with holding(self._lock):
            rows = self._rows
            written = self._in_steps
            view = MemoryView(self, rows) if written is None else _ViewInSteps(self, rows, written)
            self._views.add(ref(view, self._views.discard))
            return view

    def forget(self, view: MemoryView) -> None:
        """Stop saving overwritten values for a view that is closed."""
        self._views.discard(ref(view))

    def unsorted_keys(self, stop: bytes | None) -> int:
        """Return how many keys a scan up to `stop` has to sort first."""
        if stop is not None and stop <= DATA:
            return 0
        if self._order is None or self._ordering.locked():
            return len(self._rows)
        return len(self._unordered or ())

    def page(
        self, start: bytes, stop: bytes | None, deleted: SortedList[bytes] | MemoryView
    ) -> tuple[list[bytes], bool]:
        """Return the first 1,024 keys of a range in order, and whether the range has no more.

        `deleted` has the keys that were deleted after the caller's view was opened, or is that
        view. The view still has to show those keys, so the result also has those that lie in its
        part of the range.
        """
        if stop is not None and stop <= DATA:
            with holding(self._lock):
                keys = list(islice(self._bookkeeping.irange(start, stop, (True, False)), _PAGE))
        else:
            with holding(self._ordering):
                # The order is updated only once for each view. A view does not show keys that were
                # written later, and writers may add them faster than it reads.
                view = deleted if isinstance(deleted, MemoryView) else None
                if (order := self._order) is None or view is None or not view.is_ordered:
                    order = self._update_order()
                if view is not None:
                    view.is_ordered = True
                keys = list(islice(order.irange(start, stop, (True, False)), _PAGE))

        is_last = len(keys) < _PAGE
        end = stop if is_last else keys[-1]
        with holding(self._lock):
            deleted_keys = list(deleted.irange(start, end, (True, False)))

        return (sorted({*keys, *deleted_keys}) if deleted_keys else keys), is_last

    def _update_order(self) -> SortedList[bytes]:
        """Bring the sorted list of keys up to date, and return it; the caller holds `_ordering`."""
        order = self._order
        if order is None or len(self._unordered or ()) > max(RUN, len(order) // _REORDER_SHARE):
            return self._build_order()
        with holding(self._lock):
            changed, self._unordered = self._unordered or (), set()
        for key in changed:
            if key not in self._rows:
                order.discard(key)
            elif key not in order:
                order.add(key)
        return order

    def _drop_outdated_order(self) -> None:
        """Stop maintaining the sorted keys if more keys have changed than the sorted list has.

        The next scan would sort all keys anew in any case. Until then, the set of changed keys,
        `_unordered`, would grow with every key that comes and goes, as those of timers and tasks
        do. This does nothing while a scan uses the sorted keys. The caller holds `_lock`.
        """
        is_outdated = len(self._unordered or ()) > len(self._order or ())
        # A scan takes the two locks in the opposite order, so a write must not wait here.
        if is_outdated and self._ordering.acquire(blocking=False):
            try:
                self._order = self._unordered = None
            finally:
                self._ordering.release()

    def _build_order(self) -> SortedList[bytes]:
        """Sort all keys while writes go on; a later scan inserts the keys written meanwhile."""
        self._order = None  # if this is interrupted, the next scan begins again
        with holding(self._lock):
            self._unordered = set()
            keys = list(self._rows)
        self._order = order = SortedList(chain.from_iterable(sorted_parts(keys)))
        return order


def _locked_get(rows: dict[bytes, bytes | None], lock: threading.RLock, key: bytes) -> bytes | None:
    with lock:
        return rows.get(key)


def clear_rows(engine: MemoryEngine) -> None:
    """Free the rows of an engine that is about to be closed, unless a view still reads them.

    `close` only replaces the dict of rows, which a state keeps alive through its `get` method.
    """
    if not engine._views:
        engine._rows.clear()


def estimated_bytes(values: list[bytes]) -> int:
    """Return what rows with these values add to `MemoryEngine.size_bytes`."""
    return sum(map(len, values)) + _ROW_BYTES * len(values)
