"""Lets a read-only connection read the state's files directly, with little effect on the service.

No node has to run, but the engine may create or change its lock files. The connection closes the
files before a fork, unless a query is running. In the following cases it loads a read cache
instead, and keeps that cache until the connection is closed:

- The engine's plugin is not installed, or `state-*` belongs to another user or is not writable.
- No node runs, and the next node would have to check the files before it trusts them. That is so on
  `lmdb` and `sqlite` after a kill, and on `lmdb` after a clean stop with less than 16 MiB.
- A query finds damage, or the log has over 256 entries that the files do not have yet.
- The files grow by 64 MiB during one query. Until then, `sqlite` may delay a few writes by 50 ms.

In the last two cases, the query runs again.
"""

from __future__ import annotations

import logging
import sys
import threading
import time
from functools import partial
from pathlib import Path
from typing import NoReturn
from weakref import ref

from dengine_sm._base.system.signals import raise_interruption
from dengine_sm._connect.application.follower_view import TailedState
from dengine_sm._connect.application.read_cache import require_readable
from dengine_sm._connect.application.shared_rows import SharedRows, open_shared_rows
from dengine_sm._connect.target import Directory
from dengine_sm._tools.history.tail import tail_of
from dengine_sm.application import Application, Machine
from dengine_sm.errors import StorageError
from dengine_sm.node._state.data_directory import DataDirectory
from dengine_sm.storage._closable import ClosableView
from dengine_sm.storage._store import directory_bytes
from dengine_sm.storage.engine import View

_GROWTH_BYTES = 64 << 20
"""How much the state's files may grow during one query, before the query's view is closed.

The files grow because an engine cannot reuse the space of the rows that an open view shows.
"""
_LOOK_S = 1.0

logger = logging.getLogger("dengine_sm.connect")


class RevokedError(StorageError):
    """A query's view was closed, because the state's files grew too much while it was open."""


def open_readonly(
    machine: type[Machine], directory: Directory
) -> tuple[SharedRows, TailedState] | None:
    """Open the files of a directory's state; return None if the caller must load a read cache."""
    path = directory.path
    # The master of uWSGI forks without hooks, so its workers would inherit the open storage.
    if (worker_id := getattr(sys.modules.get("uwsgi"), "worker_id", None)) and not worker_id():
        return None

    try:
        DataDirectory(path).refuse_moved()
        require_readable(Application(machine, path), path)
        config = directory.config if directory.is_configured else None
        shared = open_shared_rows(path, config, is_readonly=True)
    # This also catches a plugin's failed import. If the error matters, loading the read cache
    # raises it again.
    except Exception as exc:
        raise_interruption(exc)
        logger.debug("%s: the read-only connection loads a read cache: %s", path, exc)
        return None

    if shared is None:
        return None

    views = _Views(shared)
    watch = partial(_watch, shared, ref(views))
    threading.Thread(target=watch, name="dengine_sm reader", daemon=True).start()
    tail_after = partial(tail_of, path)
    return shared, TailedState(machine, path, views.view, shared.is_current, tail_after)


def _watch(shared: SharedRows, views: ref[_Views]) -> None:
    """Supervise the storage files of a read-only connection, in a thread, until they are closed.

    The files are closed when the connection is garbage-collected, or when the node replaces them,
    as in a purge. A query's view is closed if the files grow too much while that view is open.
    """
    while (live_views := views()) is not None:
        live_views.limit_growth()
        if not shared.is_current():
            shared.close()
        if shared.closed.is_set() and not live_views.open:
            return

        del live_views
        if shared.closed.is_set():  # a query still runs
            time.sleep(_LOOK_S)
        else:
            shared.closed.wait(_LOOK_S)

    shared.close()


class _Views:
    """Opens read views of the storage files for queries, and tracks the open views.

    An open view keeps the engine from reusing space, so `limit_growth` closes a view if the files
    grow too much.
    """

    def __init__(self, shared: SharedRows) -> None:
        self._shared = shared
        self.open: set[ref[_RevocableView]] = set()

    def view(self) -> View:
        view = _RevocableView(self._shared.view(), self._shared.directory)
        # The callback is a built-in method, so no Python code runs when the view is collected. Such
        # code would swallow the exception of a signal handler.
        self.open.add(ref(view, self.open.discard))
        return view

    def limit_growth(self) -> None:
        views: list[_RevocableView] = []
        for reference in [*self.open]:
            if view := reference():
                views.append(view)

        size_bytes = directory_bytes(self._shared.directory) if views else 0
        for view in views:
            if view.first_bytes is None:
                view.first_bytes = size_bytes
            elif size_bytes > view.first_bytes + _GROWTH_BYTES:
                view.close()


class _RevocableView(ClosableView):
    """A query's view of the storage files, which another thread can close at any time.

    An open view keeps the engine from reusing space, so it is closed if the files grow too much.
    """

    first_bytes: int | None = None
    """The size of the state's files when `limit_growth` first saw this view."""

    def __init__(self, view: View, directory: Path) -> None:
        super().__init__(view)
        self._directory = directory

    def _refuse(self) -> NoReturn:
        text = f"the files have grown by over {_GROWTH_BYTES >> 20} MiB during one query"
        raise RevokedError(f"{self._directory}: {text}", path=self._directory)
