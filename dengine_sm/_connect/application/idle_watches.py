"""After a commit, wakes only those waiting watches whose queries have read a changed row.

One thread checks the rows of all watches against one view of the state.
"""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from functools import partial
from typing import Protocol, TypeVar

from dengine_sm._base.concurrency.greenlets import stay_in
from dengine_sm._base.concurrency.threads import start_in_empty_context
from dengine_sm._base.watched_rows import ReadSet, WatchedRows, can_wait_for
from dengine_sm.application._runtime.queries import ReadableState

T = TypeVar("T")


class _Reader(Protocol):
    """What the idle watches need of the `LocalReader` that owns them."""

    is_closed: bool

    def next_commit(self) -> Future[None]: ...
    def run(self, query: Callable[[ReadableState], T], since_s: float) -> T: ...


class IdleWatches:
    """The watches of one connection that are waiting for their rows to change.

    While any watch waits, a thread checks the rows after each commit.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._has_news = threading.Event()
        self._rows: WatchedRows[Future[None]] = WatchedRows()
        self._has_thread = False

    def next_change(self, local: _Reader, read: ReadSet, commit: Future[None]) -> Future[None]:
        """Return a future that is done when a query should run again; cancel it to stop waiting.

        Args:
            local: the reader that has run the query.
            read: the rows that the query has read.
            commit: the future that `next_commit` returned before the query ran.
        """
        if not can_wait_for(read):
            return commit

        with self._lock:
            if not self._has_thread:
                run = partial(self._run, local, os.getpid())
                thread = threading.Thread(target=run, name="dengine_sm watches", daemon=True)
                start_in_empty_context(thread)
                self._has_thread = True

            changed: Future[None] = Future()
            changed.add_done_callback(self._rows.remove)
            self._rows.add(changed, read)

        commit.add_done_callback(self._wake)
        return changed

    def _wake(self, commit: object) -> None:
        self._has_news.set()

    def _run(self, local: _Reader, pid: int) -> None:
        while True:
            self._has_news.wait()
            self._has_news.clear()
            stay_in(pid)
            for changed in self._due(local):
                with suppress(InvalidStateError):  # the watch was cancelled
                    changed.set_result(None)

            with self._lock:
                if not self._rows.waiting:
                    self._rows = WatchedRows()  # the old index may still have removed watches
                    self._has_thread = False
                    return

    def _due(self, local: _Reader) -> list[Future[None]]:
        """Return the watches to wake after a commit, and have the next commit wake this thread."""
        # After an error, all watches are woken, and each gets the error from its own query.
        with suppress(Exception):
            if self._rows.waiting and not local.is_closed:
                local.next_commit().add_done_callback(self._wake)
                return local.run(self._rows.changed, -math.inf)

        return [*self._rows.waiting.copy()]
