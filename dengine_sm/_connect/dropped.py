"""Warns of a connection that the program has dropped without closing it.

The connection is not closed, because the program may rely on it to run the node, with its timers
and tasks.
"""

from __future__ import annotations

import inspect
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress

from dengine_sm._base.log_once import warn_once

_GRACE_S = 0.5
"""How long the warning about a dropped connection is delayed.

A script whose `main` returns drops its connection too, but then exits, and needs no warning.
"""
_TEXT = (
    "a connection made at %s was dropped while it was open. It keeps its threads and files until "
    "the process exits; call close(), use a with block, or keep the connection and use it again"
)


class _Token:
    """An object that a connection and its copies hold, so it is collected with the last of them."""


def warn_when_dropped(stays_open: Callable[[], bool]) -> object:
    """Return a token for a connection to hold; a warning is logged if it is dropped while open.

    `stays_open` tells whether the connection is still open. The warning names the program's line
    that made the connection, and is logged once for each line.
    """
    token = _Token()
    weakref.finalize(token, _note_drop, stays_open, _callers_line()).atexit = False
    return token


def _callers_line() -> str:
    frame = inspect.currentframe()
    while frame and str(frame.f_globals.get("__name__")).startswith("dengine_sm."):
        frame = frame.f_back
    return f"{frame.f_code.co_filename}:{frame.f_lineno}" if frame else "an unknown line"


def _note_drop(stays_open: Callable[[], bool], line: str) -> None:
    """Warn shortly after a connection was collected, if it is still open.

    A timer thread logs the warning, because the garbage collector may have interrupted any code.
    """

    def warn() -> None:
        is_exiting = not any(one.is_alive() and not one.daemon for one in threading.enumerate())
        if stays_open() and not is_exiting:
            warn_once("dengine_sm.connect", _TEXT, line)

    if stays_open():
        timer = threading.Timer(_GRACE_S, warn)
        timer.name, timer.daemon = "dengine_sm dropped", True
        with suppress(RuntimeError):  # the interpreter is exiting
            timer.start()
