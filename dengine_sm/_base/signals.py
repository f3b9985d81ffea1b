"""Tells the exceptions of signal handlers, such as a framework's timeout, from all others."""

from __future__ import annotations

from itertools import pairwise
from traceback import walk_stack, walk_tb


def raise_interruption(error: BaseException) -> None:
    """If an error or one of its causes comes from a signal handler, raise that exception."""
    assert error.__traceback__ is not None
    callers = {frame for frame, _ in walk_stack(error.__traceback__.tb_frame)}
    callers.remove(error.__traceback__.tb_frame)
    found: BaseException | None = error
    seen = set()
    # An exception that a caller was already handling when it made this call is not a cause.
    while found and found.__traceback__ and found.__traceback__.tb_frame not in callers:
        if _is_from_handler(found):
            raise found from found.__cause__
        seen.add(id(found))
        if id(found := found.__cause__ or found.__context__) in seen:
            return


def _is_from_handler(error: BaseException) -> bool:
    """Tell whether an exception was raised in a signal handler.

    A handler is recognized as the only function that gets its caller's frame as an argument.
    """
    for (outer, _), (inner, _) in pairwise(walk_tb(error.__traceback__)):
        for value in inner.f_locals.values():
            if value is outer or (
                type(value) is tuple and any(item is outer for item in value[:4])
            ):
                return True
    return False
