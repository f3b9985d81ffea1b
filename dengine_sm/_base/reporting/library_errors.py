"""Handles errors that derive only from `BaseException`, and that `except Exception` misses.

Examples are the errors of the database libmdbx, and the panics of Rust extensions that use PyO3.
"""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn

from dengine_sm._base.system.signals import _is_from_handler

_EXITS = (KeyboardInterrupt, SystemExit, GeneratorExit, CancelledError, BaseExceptionGroup)
_SCHEDULERS = {"dengine_sm", "greenlet", "gevent", "eventlet", "trio", "_pytest"}
"""The packages that raise subclasses of `BaseException` for control flow, such as to cancel work or
to skip a test. Those exceptions are not treated as errors.
"""


class LibraryError(Exception):
    """Wraps an error that derives only from `BaseException`, so `except Exception` catches it."""


def is_error(raised: BaseException) -> bool:
    """Tell whether an exception is an error, and not an exit, a cancellation or an interruption."""
    if isinstance(raised, Exception):
        return True
    packages = {str(base.__module__).partition(".")[0] for base in type(raised).__mro__}
    return not (isinstance(raised, _EXITS) or packages & _SCHEDULERS or _is_from_handler(raised))


def raise_catchable(raised: BaseException) -> NoReturn:
    """Raise an exception again; wrap an error that is not an `Exception` in a `LibraryError`."""
    if isinstance(raised, Exception) or not is_error(raised):
        try:
            raise raised
        finally:
            # The exception refers to this frame, so this variable would form a reference cycle.
            # That would keep the traceback alive, and any open read view in the traceback's frames.
            del raised
    raise LibraryError(f"{type(raised).__name__}: {raised}") from raised


@contextmanager
def catchable() -> Iterator[None]:
    """Turn an error of the block that is not an `Exception` into a `LibraryError`.

    Where speed matters, call `raise_catchable` from a `try` statement instead.
    """
    try:
        yield
    except BaseException as exc:
        raise_catchable(exc)
