"""Renews Django's database connections around tasks, as Django does around requests.

Django keeps a connection for each thread, and never replaces a broken one by itself.
"""

import asyncio
import logging
import sys
from collections.abc import Awaitable
from contextlib import suppress
from typing import Any
from weakref import WeakSet

logger = logging.getLogger("dengine_sm.application")

_NOT_RENEWED = "Django's database connections were not renewed: %r"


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
        logger.warning(_NOT_RENEWED, exc)


def renewing(work: Awaitable[Any]) -> Awaitable[Any]:
    """Return what to await in place of a task's coroutine, to renew the async ORM's connections.

    That ORM has one thread, which all async tasks share with the program. A thread for each task
    would exhaust the database's connections, and break code that relies on that one thread.
    """
    return _renewing(work) if "asgiref.sync" in sys.modules and _is_configured() else work


async def _renewing(work: Awaitable[Any]) -> None:
    asgiref, attempt = sys.modules["asgiref.sync"], object()
    thread = asgiref.AsyncToSync.loop_thread_executors.get(
        asyncio.get_running_loop(), asgiref.SyncToAsync.single_thread_executor
    )
    # The thread keeps the order of its calls, so the task need not wait for it.
    with suppress(RuntimeError):  # the process exits
        thread.submit(_renew_shared, attempt, begins=True)
    try:
        await work
    finally:
        with suppress(RuntimeError):
            thread.submit(_renew_shared, attempt, begins=False)


def _renew_shared(attempt: object, *, begins: bool) -> None:
    for connection in sys.modules["django.db"].connections.all():
        wrappers = connection.execute_wrappers
        if not (usage := next((one for one in wrappers if isinstance(one, _Usage)), None)):
            wrappers.insert(0, usage := _Usage())  # Django removes other wrappers from the end
        usage.attempts.discard(attempt)
        try:
            usage.renew(connection)
        except Exception as exc:
            logger.warning(_NOT_RENEWED, exc)
        if begins:
            usage.attempts.add(attempt)


class _Usage:
    """The attempts and cursors that share one connection; Django calls it for each statement."""

    def __init__(self) -> None:
        self.attempts: set[object] = set()
        self._cursors = WeakSet[Any]()

    def __call__(self, execute: Any, sql: Any, params: Any, many: bool, context: Any) -> Any:
        result = execute(sql, params, many, context)
        self._cursors.add(context["cursor"])
        return result

    def renew(self, connection: Any) -> None:
        """Close the connection if it is broken, or if it has expired and is not in use."""
        if connection.connection is None or connection.in_atomic_block:
            return
        has_cursor = not all(getattr(one, "closed", False) for one in self._cursors)
        is_in_use = has_cursor or not connection.autocommit
        # Attempts may overlap for ever, so they do not keep a session that fails, such as one that
        # a failover has left read-only.
        if not is_in_use and (connection.errors_occurred or not self.attempts):
            connection.close_if_unusable_or_obsolete()
        elif connection.errors_occurred and not connection.is_usable():
            self._cursors.clear()
            connection.close()
        else:
            connection.health_check_done = False
