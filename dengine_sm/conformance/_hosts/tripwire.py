"""Runs an action between two I/O operations of a call, in whichever thread makes them.

Other processes can see a change only through such an operation, so these are the points at which
a kill, a rival or an error matters. Counting them, unlike a timer, works alike on every host.
"""

from __future__ import annotations

import errno
import os
import sqlite3
import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any

_FALLIBLE = {
    "posix": "open read write pwrite fsync fdatasync link rename replace unlink remove scandir "
    "listdir",
    "io": "open read write",
    "socket": "connect send sendall sendmsg recv recv_into",
    "ssl": "read write",
    "sqlite3": "connect execute executemany executescript commit",
}
"""The native functions that an outage makes fail, by module."""
_OTHERS = {
    "posix": "mkdir rmdir symlink truncate ftruncate sendfile",
    "io": "flush truncate",
    "fcntl": "flock lockf fcntl",
    "posixsubprocess": "fork_exec",
    "select": "register",  # a native driver has sent a request, and waits for the answer
}
_NOT_THE_PLUGIN = ("importlib", "linecache", "tokenize", "logging", "dengine_sm.conformance")
_WAKEUPS = ("_write_to_self", "_read_from_self")


def _qualified(table: dict[str, str]) -> set[str]:
    return {f"{module}.{name}" for module, names in table.items() for name in names.split()}


FALLIBLE = _qualified(_FALLIBLE)
_OPERATIONS = FALLIBLE | _qualified(_OTHERS)
_NAMES = {one.partition(".")[2] for one in _OPERATIONS}


class Tripwire:
    """Observes this thread, and the threads that start later."""

    def __init__(self) -> None:
        self._operations: list[str] = []
        self._point = -1
        self._action: Callable[[str], object] | None = None
        threading.setprofile(self._observe)
        sys.setprofile(self._observe)

    def arm(self, point: int, action: Callable[[str], object]) -> None:
        """Call `action` with the name of the operation of this number, before it is made."""
        self._operations, self._point, self._action = [], point, action

    def disarm(self) -> list[str]:
        """Return the names of the operations since `arm`."""
        self._action = None
        return self._operations

    def _observe(self, frame: FrameType, event: str, function: Any) -> None:
        if event != "c_call" or not (action := self._action) or function.__name__ not in _NAMES:
            return
        module = function.__module__ or type(function.__self__).__module__
        name = f"{module.lstrip('_')}.{function.__name__}"
        if (
            name in _OPERATIONS
            and frame.f_code.co_name not in _WAKEUPS
            and not frame.f_globals.get("__name__", "").startswith(_NOT_THE_PLUGIN)
            and type(function.__self__).__name__ not in ("BytesIO", "StringIO")
        ):
            self._operations.append(name)
            if len(self._operations) == self._point + 1:
                action(name)


def fail(operation: str) -> None:
    """Raise the error of an outage in place of an operation; its thread is observed no longer."""
    if operation in FALLIBLE:
        if operation.startswith("sqlite3."):
            error = sqlite3.OperationalError("disk I/O error")
            error.sqlite_errorcode, error.sqlite_errorname = sqlite3.SQLITE_IOERR, "SQLITE_IOERR"
            raise error
        code = errno.ECONNRESET if operation.startswith(("socket.", "ssl.")) else errno.EIO
        raise OSError(code, os.strerror(code))
