"""Warns of a connection that the program has dropped without closing it.

It is not closed, because the program may rely on its timers, its tasks or its hosting.
"""

from __future__ import annotations

import inspect
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress

from dengine_sm._base.log_once import warn_once

_GRACE_S = 0.5
"""A script whose `main` returns drops its connection too, but then exits, which closes it."""
_TEXT = (
    "a connection made at %s was dropped while it was open. It keeps its threads and files until "
    "the process exits; call close(), use a with block, or keep the connection and use it again"
)


class _Token:
    """Belongs to a connection, and to its copies."""


def warn_when_dropped(stays_open: Callable[[], bool]) -> object:
    """Log the caller's line, once, if `stays_open` holds after the result was collected."""
    token = _Token()
    weakref.finalize(token, _note_drop, stays_open, _callers_line()).atexit = False
    return token


def _callers_line() -> str:
    frame = inspect.currentframe()
    while frame and str(frame.f_globals.get("__name__")).startswith("dengine_sm."):
        frame = frame.f_back
    return f"{frame.f_code.co_filename}:{frame.f_lineno}" if frame else "an unknown line"


def _note_drop(stays_open: Callable[[], bool], line: str) -> None:
    """Leave the logging to a thread: the garbage collector may have interrupted any code."""

    def warn() -> None:
        is_exiting = not any(one.is_alive() and not one.daemon for one in threading.enumerate())
        if stays_open() and not is_exiting:
            warn_once("dengine_sm.connect", _TEXT, line)

    if stays_open():
        timer = threading.Timer(_GRACE_S, warn)
        timer.name, timer.daemon = "dengine_sm dropped", True
        with suppress(RuntimeError):  # the interpreter is exiting
            timer.start()
