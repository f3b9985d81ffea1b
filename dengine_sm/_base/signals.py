"""Tells the exceptions of signal handlers, such as a framework's timeout, from all others."""

from __future__ import annotations

from itertools import pairwise
from traceback import walk_stack, walk_tb


def raise_interruption(error: BaseException) -> None:
    """If a signal handler has raised an error, or what led to it, raise that unchanged."""
    assert error.__traceback__ is not None
    callers = {frame for frame, _ in walk_stack(error.__traceback__.tb_frame)}
    callers.remove(error.__traceback__.tb_frame)
    found: BaseException | None = error
    seen = set()
    # What a caller was handling when it made this call is no cause.
    while found and found.__traceback__ and found.__traceback__.tb_frame not in callers:
        if _is_from_handler(found):
            raise found from found.__cause__
        seen.add(id(found))
        if id(found := found.__cause__ or found.__context__) in seen:
            return


def _is_from_handler(error: BaseException) -> bool:
    """A handler is the only function that gets the frame below its own as an argument."""
    for (outer, _), (inner, _) in pairwise(walk_tb(error.__traceback__)):
        for value in inner.f_locals.values():
            if value is outer or (type(value) is tuple and any(one is outer for one in value[:4])):
                return True
    return False
