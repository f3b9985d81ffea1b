"""Tells the exceptions of signal handlers, such as a framework's timeout, from all others."""

from __future__ import annotations

from itertools import pairwise
from traceback import walk_stack, walk_tb


def raise_interruption(error: BaseException) -> None:
    """If an error or one of its causes comes from a signal handler, raise that exception."""
    assert error.__traceback__ is not None
    callers = {frame for frame, _ in walk_stack(error.__traceback__.tb_frame)}
    callers.remove(error.__traceback__.tb_frame)
    exception: BaseException | None = error
    seen = set()
    # An exception that a caller was already handling when it made this call is not a cause.
    while exception and exception.__traceback__ and exception.__traceback__.tb_frame not in callers:
        if _is_from_handler(exception):
            raise exception from exception.__cause__
        seen.add(id(exception))
        if id(exception := exception.__cause__ or exception.__context__) in seen:
            return


def _is_from_handler(error: BaseException) -> bool:
    """Tell whether an exception was raised in a signal handler.

    Python passes a signal handler the frame that it interrupts. So this looks in the traceback for
    a function that holds its caller's frame in a local variable, directly or in `*args`.
    """
    for (outer, _), (inner, _) in pairwise(walk_tb(error.__traceback__)):
        for value in inner.f_locals.values():
            if value is outer or (
                type(value) is tuple and any(item is outer for item in value[:4])
            ):
                return True
    return False
