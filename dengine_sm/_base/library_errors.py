"""Errors that `except Exception` misses, such as those of libmdbx and the panics of PyO3."""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn

from dengine_sm._base.signals import _is_from_handler

_EXITS = (KeyboardInterrupt, SystemExit, GeneratorExit, CancelledError, BaseExceptionGroup)
_SCHEDULERS = {"dengine_sm", "greenlet", "gevent", "eventlet", "trio", "_pytest"}
"""What these packages derive from `BaseException` ends a task, a timeout or a test."""


class LibraryError(Exception):
    """Takes the place of its cause, an error that derives only from `BaseException`."""


def is_error(raised: BaseException) -> bool:
    """Tell an error from an exit, a cancellation or an interruption, which have to pass."""
    if isinstance(raised, Exception):
        return True
    packages = {str(one.__module__).partition(".")[0] for one in type(raised).__mro__}
    return not (isinstance(raised, _EXITS) or packages & _SCHEDULERS or _is_from_handler(raised))


def raise_catchable(raised: BaseException) -> NoReturn:
    """Raise an exception again; an error as an `Exception`."""
    if isinstance(raised, Exception) or not is_error(raised):
        try:
            raise raised
        finally:
            del raised  # a reference cycle would keep the views in the traceback open
    raise LibraryError(f"{type(raised).__name__}: {raised}") from raised


@contextmanager
def catchable() -> Iterator[None]:
    """Apply `raise_catchable` to a block; a `try` statement is faster."""
    try:
        yield
    except BaseException as exc:
        raise_catchable(exc)
