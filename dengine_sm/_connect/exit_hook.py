"""Closes an open connection when its process exits, also in a child of `multiprocessing`."""

from __future__ import annotations

import atexit
import sys
from collections.abc import Callable


class ExitHook:
    """The registration of one connection, which keeps that connection in memory while it lasts."""

    def __init__(self) -> None:
        self._cancel_finalizer: Callable[[], None] | None = None

    def register(self, close: Callable[[], None]) -> None:
        """Have `close` called at the exit of this process."""
        self.unregister(close)  # a forked child has inherited its parent's registration
        atexit.register(close)

        if "multiprocessing" in sys.modules:
            from multiprocessing import parent_process, util

            # The forked children of `multiprocessing` skip `atexit`.
            if parent_process() is not None:
                finalizer = util.Finalize(None, close, exitpriority=0)
                self._cancel_finalizer = finalizer.cancel

    def unregister(self, close: Callable[[], None]) -> None:
        """Undo `register`, if it was called."""
        atexit.unregister(close)

        cancel, self._cancel_finalizer = self._cancel_finalizer, None
        if cancel is not None:
            cancel()
