"""Helpers with which the handlers of all services check the rights of a request's user."""

from collections.abc import Awaitable, Callable, Iterable
from contextvars import ContextVar
from typing import Any

from dengine_sm.kv._users import Right

check_again: ContextVar[Callable[[], Awaitable[None] | None]] = ContextVar(
    "check_again", default=lambda: None
)
"""A function that checks the current call's rights again.

etcd's calls `Lock` and `Campaign` use it, because the user's rights may change while such a call
waits for the lock or the leadership.
"""


def no_rights(_: Any) -> Iterable[Right]:
    """Return no rights, for a call that every logged-in user may make."""
    return []
