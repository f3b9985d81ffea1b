"""Renews Django's database connections around tasks, as Django does around requests.

Django keeps a connection for each thread, and never replaces a broken one by itself.
"""

import logging
import sys
from collections.abc import Awaitable
from contextlib import suppress
from typing import Any

logger = logging.getLogger("dengine_sm.application")


def _is_configured() -> bool:
    # Another thread may be in the middle of importing Django.
    is_imported = hasattr(sys.modules.get("django.db"), "close_old_connections")
    return is_imported and bool(sys.modules["django.conf"].settings.configured)


def renew() -> None:
    """Close this thread's broken and expired connections, if the program has configured Django."""
    try:
        if "django.db" in sys.modules and _is_configured():
            sys.modules["django.db"].close_old_connections()
    except Exception as exc:  # this is no failure of the task, which may not even use Django
        logger.warning("Django's database connections were not renewed: %r", exc)


class OrmThreads:
    """Lends each running async task a thread for Django's async ORM, with its own connections.

    By default that ORM has one thread, where a renewal would close the cursors of other tasks.
    asgiref starts a thread for a `ThreadSensitiveContext` at its first use, and ends the thread
    when the context is collected. Contexts are used again, so that `CONN_MAX_AGE` applies.
    """

    def __init__(self) -> None:
        self._idle: list[Any] = []

    def lend_to(self, work: Awaitable[Any]) -> Awaitable[Any]:
        """Return what to await in place of a task's coroutine, on the event loop of the tasks."""
        return self._run(work) if "asgiref.sync" in sys.modules and _is_configured() else work

    async def _run(self, work: Awaitable[Any]) -> None:
        asgiref = sys.modules["asgiref.sync"]
        threads = asgiref.SyncToAsync.context_to_thread_executor
        context = self._idle.pop() if self._idle else asgiref.ThreadSensitiveContext()
        asgiref.SyncToAsync.thread_sensitive_context.set(context)
        with suppress(KeyError, RuntimeError):  # there is no thread yet, or the process exits
            threads[context].submit(renew)
        try:
            await work
        finally:
            # The thread returns itself, because it may still be busy with a cancelled query.
            with suppress(KeyError, RuntimeError):
                threads[context].submit(self._take_back, context)

    def _take_back(self, context: object) -> None:
        renew()
        self._idle.append(context)
