"""Warns of a connection that the program has dropped without closing it.

The connection is not closed, because the program may rely on it to run the node, with its timers
and tasks.
"""

from __future__ import annotations

import inspect
import threading
import weakref
from contextlib import suppress

import attrs

from dengine_sm._base.reporting.log_once import warn_once
from dengine_sm._connect.opener import Opener

_GRACE_S = 0.5
"""How long the warning about a dropped connection is delayed.

A script whose `main` returns drops its connection too, but then exits, and needs no warning.
"""
_PILE = 4
"""A warning is logged once one line has left this many open connections to the same data behind."""
_TEXT = (
    "a connection made at %s was dropped while it was open. It keeps its threads and files until "
    "the process exits; call close(), use a with block, or keep the connection and use it again. "
    "If that module runs repeatedly, as a page of Streamlit does, import the connection from "
    "another module"
)


class _Token:
    """An object that only a connection and its copies hold.

    When it is garbage-collected, the program has dropped the last of them.
    """


@attrs.frozen
class _Origin:
    """The source line that has made a connection, and a weak reference to its `_Token`."""

    line: str
    token: weakref.ref[_Token]


_ORIGINS: weakref.WeakKeyDictionary[Opener, _Origin] = weakref.WeakKeyDictionary()


def warn_when_dropped(opener: Opener) -> object:
    """Arrange for a warning if a connection is dropped while it is open.

    The connection has to hold the returned token, whose garbage collection triggers the warning.
    The warning names the program's line that made the connection, and is logged once for each line.

    A program may well drop a connection that has called `serve()`. Such connections cause the
    warning only once the same line has left `_PILE` of them behind.
    """
    token = _Token()
    line = _callers_line()
    if _count_left_behind(opener, line) >= _PILE:
        warn_once("dengine_sm.connect", _TEXT, line)
    _ORIGINS[opener] = _Origin(line, weakref.ref(token))
    weakref.finalize(token, _note_drop, opener, line).atexit = False
    return token


def _count_left_behind(new: Opener, line: str) -> int:
    """Count the connections that a source line has made earlier, and has dropped while open.

    Only connections to the same data as `new` count.

    If a module defines the machine's class and also holds the connection, the methods' globals keep
    that connection from being garbage-collected. Such a connection counts as dropped once the class
    has been defined again.
    """
    count = 0
    for reference in _ORIGINS.keyrefs():  # a copy, because other threads may connect meanwhile
        old = reference()
        if not old:
            continue

        origin = _ORIGINS[old]
        if origin.line == line and old.stays_open():
            is_redefined = old.cls is not new.cls
            if _place_of(old) == _place_of(new) and (is_redefined or not origin.token()):
                count += 1

    return count


def _place_of(opener: Opener) -> object:
    directory = opener.settings.directory
    return opener.cls.__qualname__, directory and directory.path


def _callers_line() -> str:
    frame = inspect.currentframe()
    while frame and str(frame.f_globals.get("__name__")).startswith("dengine_sm."):
        frame = frame.f_back
    return f"{frame.f_code.co_filename}:{frame.f_lineno}" if frame else "an unknown line"


def _note_drop(opener: Opener, line: str) -> None:
    """Warn shortly after a connection was garbage-collected, if it is open and does not serve.

    A timer thread logs the warning, because the garbage collector may have interrupted any code.
    """

    def warn() -> None:
        is_exiting = not any(
            thread.is_alive() and not thread.daemon for thread in threading.enumerate()
        )
        if opener.stays_open() and not is_exiting:
            warn_once("dengine_sm.connect", _TEXT, line)

    if opener.stays_open() and not opener.is_serving:
        timer = threading.Timer(_GRACE_S, warn)
        timer.name = "dengine_sm dropped"
        timer.daemon = True
        with suppress(RuntimeError):  # the interpreter is exiting
            timer.start()
