"""Renews Django's database connections around tasks, as Django does around requests.

Django keeps a connection for each thread, and never replaces a broken one by itself.
"""

import logging
import sys

logger = logging.getLogger("dengine_sm.application")


def renew() -> None:
    """Close this thread's broken and expired connections, if the program has configured Django."""
    close = getattr(sys.modules.get("django.db"), "close_old_connections", None)
    try:
        if close is not None and sys.modules["django.conf"].settings.configured:
            close()
    except Exception as exc:  # this is no failure of the task, which may not even use Django
        logger.warning("Django's database connections were not renewed: %r", exc)


async def renew_after(error: BaseException) -> None:
    """Renew the connections of Django's async ORM, if an async task has met a database error.

    All async tasks share that ORM's thread, so renewing at every task would disturb the others.
    """
    if (db := sys.modules.get("django.db.utils")) is None:
        return
    lost = getattr(db, "OperationalError", ()), getattr(db, "InterfaceError", ())
    errors = [error]
    for one in errors:  # the task may have wrapped the database's error, as in `RetryAfter`
        members = one.exceptions if isinstance(one, BaseExceptionGroup) else ()
        errors += [
            it for it in (one.__cause__, one.__context__, *members) if it and it not in errors
        ]
    if any(isinstance(one, lost) for one in errors):
        await sys.modules["asgiref.sync"].sync_to_async(renew)()
