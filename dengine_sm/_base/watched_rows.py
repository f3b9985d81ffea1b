"""Finds the watched queries of a `Machine` that have read a row which has changed since.

A node and a connection each keep their waiting watches in a `WatchedRows`, and check it after each
commit. A check compares a row with what the queries have read only if the state has written that
row, or if a new watch has read it. If the state cannot tell what it has written, the check compares
all watched rows, each of them once.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Collection, Iterable
from contextlib import AbstractContextManager, closing, suppress
from typing import Generic, Protocol, TypeAlias, TypeVar

W = TypeVar("W")

ReadSet: TypeAlias = dict[tuple[bytes, int], int]
"""A hash of each row that was read, by its key and the offset from which it was read.

It is empty before a watched query's first run, and if the result depends on more than rows, such as
the time.
"""
_Part: TypeAlias = tuple[int, int]
"""The offset from which a row was read, and the hash of what was read."""

_MOST_ROWS = 1000
"""The most rows that `WatchedRows` takes for one watch. A watch whose query has read more rows
checks them for changes itself, so that it delays no other watch.
"""
_MOST_WRITTEN_KEYS = 20_000
"""The most keys that are noted between two checks. This also ends the noting after the last watch.
"""


def part_hash(row: bytes | None, start: int) -> int:
    """Return what a `ReadSet` has for a row that was read from the offset `start` on."""
    return hash(row and row[start:])


def can_wait_for(read: ReadSet) -> bool:
    """Tell whether `WatchedRows` takes a watch; any other watch has to wake at each commit."""
    return 0 < len(read) <= _MOST_ROWS


class WrittenKeys:
    """Notes the keys of the rows that a state writes between two checks, in any thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._keys: set[bytes] | None = None

    def add(self, keys: Collection[bytes]) -> None:
        """Note keys, after their rows were written."""
        if self._keys is None:
            return

        with self._lock:
            if self._keys is not None and len(self._keys) + len(keys) <= _MOST_WRITTEN_KEYS:
                self._keys.update(keys)
            else:
                self._keys = None

    def forget(self) -> None:
        """Note that any row may have changed."""
        with self._lock:
            self._keys = None

    def replace(self, old: set[bytes] | None, new: set[bytes]) -> set[bytes] | None:
        """Note further keys in `new`. Return `old` if it has all keys so far, and else None."""
        with self._lock:
            is_complete = self._keys is old
            self._keys = new

        return old if is_complete else None


class _View(Protocol):
    def get(self, key: bytes, /) -> bytes | None: ...
    def close(self) -> None: ...


class WatchableState(Protocol):
    """The rows of a `Machine`; `ReadableState` documents the members."""

    @property
    def written(self) -> WrittenKeys | None: ...
    def view(self) -> _View: ...
    def errors(self, action: str) -> AbstractContextManager[None]: ...


class WatchedRows(Generic[W]):
    """The waiting watches, with an index of the rows that their queries have read.

    Any thread may add and remove watches. That takes no lock, because the garbage collector or a
    signal handler may end a watch at any point. Only `changed` uses the index, so only one thread
    at a time may call that method.
    """

    def __init__(self) -> None:
        self.waiting: dict[W, None] = {}
        self._added: dict[W, ReadSet] = {}
        """The watches that have yet to enter the index."""
        self._removed: deque[W] = deque()
        """The watches that have yet to leave the index."""

        self._indexed: dict[W, ReadSet] = {}
        self._readers: dict[bytes, dict[_Part, dict[W, None]]] = {}
        """The index: the watches by the key of each row, and by what they have read in it."""
        self._written: set[bytes] | None = None
        """The set in which the state notes its writes since the last check that has succeeded."""

    def add(self, watch: W, read: ReadSet) -> None:
        """Add a new watch. The next check also finds the changes from before this call."""
        self.waiting[watch] = None
        self._added[watch] = read.copy()

    def remove(self, watch: W) -> None:
        """Remove a watch, whether a check has returned it or not."""
        self.waiting.pop(watch, None)
        if self._added.pop(watch, None) is None:
            self._removed.append(watch)

    def changed(self, state: WatchableState) -> list[W]:
        """Return the watches whose queries have read a row that is different in `state` now.

        The caller has to wake and remove them, because a later check may not return them again.
        """
        new_keys = self._update_index()

        # The view is opened after the keys were taken, so it has every write that they stand for.
        # `_written` stays None after an error, so that the next check compares all rows.
        noted, self._written = self._written, None
        later: set[bytes] = set()
        written = None if state.written is None else state.written.replace(noted, later)
        keys = self._readers.keys() if written is None else new_keys | written

        with closing(state.view()) as view, state.errors("read"):
            changed = self._readers_of_changes(keys, view.get)

        self._written = later
        return changed

    def _readers_of_changes(
        self, keys: Iterable[bytes], get: Callable[[bytes], bytes | None]
    ) -> list[W]:
        changed: dict[W, None] = {}
        for key in sorted(filter(self._readers.__contains__, keys)):
            row = get(key)
            for (start, read_hash), watches in self._readers[key].items():
                if part_hash(row, start) != read_hash:
                    changed |= watches

        return [*changed]

    def _update_index(self) -> set[bytes]:
        """Enter the added watches and drop the removed ones; return the keys of the added ones."""
        new_keys: set[bytes] = set()
        for watch in self._added.copy():
            with suppress(KeyError):  # another thread has just removed the watch
                read = self._indexed[watch] = self._added.pop(watch)
                for (key, start), read_hash in read.items():
                    parts = self._readers.setdefault(key, {})
                    parts.setdefault((start, read_hash), {})[watch] = None
                    new_keys.add(key)

        while self._removed:
            self._drop(self._removed.popleft())

        return new_keys

    def _drop(self, watch: W) -> None:
        for (key, start), read_hash in self._indexed.pop(watch, {}).items():
            parts = self._readers[key]
            watches = parts[start, read_hash]
            del watches[watch]

            if not watches:
                del parts[start, read_hash]
            if not parts:
                del self._readers[key]
