"""A view of the primary worker's stored state, plus the log entries that it has not applied yet."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Protocol

from dengine_sm._base.concurrency.nested_queries import holding
from dengine_sm.application import Machine
from dengine_sm.application._containers.containers import Changes
from dengine_sm.application._model.binding import Limits
from dengine_sm.application._runtime import effects
from dengine_sm.application._runtime.queries import PatchedView, ReadableState
from dengine_sm.contract import LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import NotRunningError
from dengine_sm.log.contract import PurgedError
from dengine_sm.storage._rows import STATE
from dengine_sm.storage._store import engine_errors
from dengine_sm.storage.engine import View

_MOST_ENTRIES = 256
"""The most log entries that a query applies on top of the stored rows. If the rows lag further
behind the log, the node is assumed to have stopped updating them.
"""


class LogTail(Protocol):
    """Reads the new entries of a log as it grows.

    `Tail` implements this for the files of the embedded log, and documents the methods.
    """

    index: int

    def has_news(self) -> bool: ...

    def read(self, after: int = 0) -> Iterator[EntryBlock]: ...


class TailedState(ReadableState):
    """The node's stored rows, with the changes of the log's later entries laid over them.

    The node may not have applied those entries yet. Without them, a query could see less than an
    earlier query in another process has seen.

    Args:
        machine: the class of this process.
        path: the data directory.
        base: returns a view of the rows that the primary worker's node has stored.
        is_current: tells whether the node still uses these rows.
        tail_after: returns a `LogTail` that begins after the given entry.
    """

    def __init__(
        self,
        machine: type[Machine],
        path: Path,
        base: Callable[[], View],
        is_current: Callable[[], bool],
        tail_after: Callable[[LogId], LogTail],
    ) -> None:
        super().__init__(machine, Limits())
        self.is_private = True
        self._path = path
        self._base = base
        self._is_current = is_current
        self._lock = threading.RLock()
        self._tail_after = tail_after
        self._tail: LogTail | None = None
        self._ahead: list[EntryBlock] = []
        self._patch: tuple[int, int, Changes] = (0, 0, {})
        """A cache of the row changes in the log entries that the node has not stored yet.

        It has the form `(log index of the stored rows, last log index, changes)`.
        """

    def errors(self, action: str) -> AbstractContextManager[None]:
        """Return a context manager that turns the engine's exceptions into storage errors."""
        return engine_errors(self._path, action)

    def view(self) -> View:
        """Return a view of the state that includes all entries up to the end of the log.

        The view of the node's rows is opened before the log is read. In the other order, the node
        could apply further entries in between, and its rows would be ahead of what was read.
        """
        view = None
        try:
            with holding(self._lock):
                view = self._base()
                progress = self.progress_in(view.get(STATE))
                tail = self._tail
                if tail is None or tail.has_news() or tail.index < progress.index:
                    tail = self._follow(progress)
                if tail.index == progress.index:
                    self._ahead = []
                    return view
                return PatchedView(view, self._changes(view, progress, tail.index))
        except BaseException:
            if view is not None:
                view.close()
            with self.errors("read"):
                raise

    def _follow(self, progress: effects.Progress) -> LogTail:
        # `_tail` stays None until the reading has succeeded, so that a half-read tail is not reused
        # after an interrupt.
        tail, self._tail = self._tail, None
        if tail is None:
            if not progress.base:
                raise NotRunningError("the node has not begun its state yet")
            tail = self._tail_after(progress.last_applied)
            self._ahead = []

        # The dry run of a deploy needs every entry, because it checks again only those rows that it
        # is told have changed.
        rehearsal = self.rehearsal
        for block in tail.read(0 if rehearsal else progress.index):
            if rehearsal:
                rehearsal.note_entries(block)
            if block.last_id.index > progress.index:
                self._ahead.append(block)
                if block.last_id.index > progress.index + _MOST_ENTRIES:
                    raise PurgedError("the state is far behind the log")

        if tail.index < progress.index:
            raise PurgedError("the state is ahead of the log")

        self._tail = tail
        return tail

    def _changes(self, view: View, progress: effects.Progress, index: int) -> Changes:
        """Return the row changes of the entries after the stored rows, up to the log `index`."""
        if self._patch[:2] != (progress.index, index):
            if not self._is_current():
                raise NotRunningError("another state has taken the place of this one")
            self._ahead = [block for block in self._ahead if block.last_id.index > progress.index]
            if not self._ahead or self._ahead[0].first_index > progress.index + 1:
                raise PurgedError("the state has gone back")
            self._patch = progress.index, index, effects.changes_after(view, progress, self._ahead)
        return self._patch[2]
