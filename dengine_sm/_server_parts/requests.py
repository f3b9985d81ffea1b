"""The rights of a request, for the handlers of all services."""

from collections.abc import Awaitable, Callable, Iterable
from contextvars import ContextVar
from typing import Any

from dengine_sm.users import Right

check_again: ContextVar[Callable[[], Awaitable[None] | None]] = ContextVar(
    "check_again", default=lambda: None
)
"""A function that checks the current call's rights again.

Lock and Campaign use it, because the user's rights may change while they wait for their turn.
"""


def no_rights(_: Any) -> Iterable[Right]:
    """Return no rights, for a call that every logged-in user may make."""
    return []
