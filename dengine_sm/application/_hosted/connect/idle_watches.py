"""After a commit, wakes only those waiting watches whose queries have read a changed row.

One thread checks the rows of all watches against one view of the state.
"""

from __future__ import annotations

import math
import os
import threading
from concurrent.futures import Future
from contextlib import closing, suppress
from functools import partial
from typing import TYPE_CHECKING

from dengine_sm._base.greenlets import stay_in
from dengine_sm._base.threads import start_in_empty_context
from dengine_sm.application._runtime.queries import ReadableState
from dengine_sm.application._runtime.read_set import ReadSet, has_changed

if TYPE_CHECKING:
    from dengine_sm.application._hosted.connect.local_reads import LocalReader

_MOST_ROWS = 1000
"""The most rows that the shared thread checks for one watch after a commit. A watch whose query has
read more rows checks them for changes itself, so that it delays no other watch.
"""


class IdleWatches:
    """The watches of one connection that are waiting for their rows to change.

    While any watch waits, a thread checks the rows after each commit.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._has_news = threading.Event()
        self._waiting: dict[Future[None], tuple[ReadSet, Future[None]]] = {}
        self._has_thread = False

    def next_change(self, local: LocalReader, read: ReadSet, commit: Future[None]) -> Future[None]:
        """Return a future that is done when a query should run again; cancel it to stop waiting.

        Args:
            local: the reader that has run the query.
            read: the rows that the query has read.
            commit: the future that `next_commit` returned before the query ran.
        """
        if not 0 < len(read) <= _MOST_ROWS:
            return commit
        with self._lock:
            if not self._has_thread:
                run = partial(self._run, local, os.getpid())
                thread = threading.Thread(target=run, name="dengine_sm watches", daemon=True)
                start_in_empty_context(thread)
                self._has_thread = True
            changed: Future[None] = Future()
            self._waiting[changed] = read, commit
        commit.add_done_callback(self._wake)
        return changed

    def _wake(self, commit: object) -> None:
        self._has_news.set()

    def _run(self, local: LocalReader, pid: int) -> None:
        while True:
            self._has_news.wait()
            self._has_news.clear()
            stay_in(pid)
            with self._lock:
                due = {
                    future: read
                    for future, (read, commit) in self._waiting.items()
                    if commit.done()
                }

            kept = self._keep_unchanged(local, due)
            with self._lock:
                self._waiting.update(kept)
                for future in due.keys() - kept.keys():
                    if self._waiting.pop(future, None) and future.set_running_or_notify_cancel():
                        future.set_result(None)
                if not self._waiting:
                    self._has_thread = False
                    return

    def _keep_unchanged(
        self, local: LocalReader, due: dict[Future[None], ReadSet]
    ) -> dict[Future[None], tuple[ReadSet, Future[None]]]:
        """After a commit, return the watches of `due` that can keep waiting.

        These are the watches whose queries have read no changed row. Each comes with the rows that
        it has read, and a future of the next commit.
        """

        def unchanged(state: ReadableState) -> list[Future[None]]:
            with closing(state.view()) as view, state.errors("read"):
                return [
                    future
                    for future in due
                    if not (future.cancelled() or has_changed(due[future], view))
                ]

        # After an error, all these watches are woken, and each gets the error from its own query.
        with suppress(Exception):
            if not (local.is_closed or all(future.cancelled() for future in due)):
                commit = local.next_commit()
                commit.add_done_callback(self._wake)
                return {future: (due[future], commit) for future in local.run(unchanged, -math.inf)}
        return {}
