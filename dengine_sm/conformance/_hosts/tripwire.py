"""Runs an action between two I/O operations of a call, in whichever thread makes them.

Other processes can see a change only through such an operation, so these are the points at which a
kill, a competing call or an error matters. A point is chosen by counting the operations, because a
count, unlike a timer, finds the same point on every host.
"""

from __future__ import annotations

import errno
import io
import os
import socket
import sqlite3
import ssl
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import Any

from dengine_sm._base.system.platform import syncs_each_write

_FALLIBLE = {
    "posix": "open read write pwrite fsync fdatasync link rename replace unlink remove scandir "
    "listdir",
    "io": "open read write",
    "socket": "connect send sendall sendmsg recv recv_into",
    "ssl": "read write",
    "sqlite3": "connect execute executemany executescript commit",
}
"""The native I/O functions that the kit can make fail, by module."""
_OTHERS = {
    "posix": "mkdir rmdir symlink truncate ftruncate sendfile sync",
    "io": "flush truncate",
    "fcntl": "flock lockf fcntl",
    "posixsubprocess": "fork_exec",
    "select": "register",  # a native driver has sent a request, and waits for the answer
}
_NOT_THE_PLUGIN = ("importlib", "linecache", "tokenize", "logging", "dengine_sm.conformance")
_NO_PLUGINS = {"dengine_sm", *sys.stdlib_module_names}
NETWORK = ("socket.", "ssl.")
_UNSEEN = (".recv", ".recv_into", "ssl.read", ".connect", ".fsync")
"""The name endings of I/O operations whose timing another process cannot notice, because they
neither change nor query the stored data. The kit need not kill or pause a call at these operations.
"""
_READS = (".read", ".scandir", ".listdir")
_WAKEUPS = ("_write_to_self", "_read_from_self")


def _qualified(table: dict[str, str]) -> set[str]:
    return {f"{module}.{name}" for module, names in table.items() for name in names.split()}


_MAY_FAIL = _qualified(_FALLIBLE)
_OPERATIONS = _MAY_FAIL | _qualified(_OTHERS)
_LOOKS = {"posix.stat", "posix.lstat"}
"""The `stat` calls, which the kit makes fail only during a simulated outage of all I/O
(`Tripwire.cut_off`). It never makes just one `stat` fail, because `os.path.exists` and
`os.makedirs` would swallow that error.
"""
_NAMES = {operation.partition(".")[2] for operation in _OPERATIONS | _LOOKS}


Action = Callable[[str, Any], object]
"""A function that a `Tripwire` calls before an I/O operation. It takes the name of the operation,
and the file, socket or connection that the operation is made on.
"""


class Tripwire:
    """Counts I/O operations with a profile function, and runs an action before a chosen one.

    It observes the thread that calls `arm`, and the threads that start after its construction.
    """

    def __init__(self) -> None:
        self._operations: list[str] = []
        self._point = -1
        self._name_of: Callable[[FrameType, str, Any], str] = _io_operation
        self._action: Action | None = None
        threading.setprofile(self._observe)

    def arm(self, point: int, action: Action, is_opaque: bool) -> None:
        """Start counting I/O operations; call `action` just before operation number `point`.

        The first operation has the number 0. Pass `is_opaque` if the plugin does its I/O in native
        code, where Python cannot see it. The plugin's native calls, returns and awaits are then
        counted instead.
        """
        self._name_of = _plugin_step if is_opaque else _io_operation
        self._operations = []
        self._point = point
        self._action = action
        sys.setprofile(self._observe)

    def cut_off(self, file_code: int, network_code: int, duration_s: float) -> None:
        """Make every fallible I/O operation fail, for `duration_s` or until `disarm`.

        Socket operations get the errno `network_code`, and file operations get `file_code`.
        """
        end_s = time.monotonic() + duration_s

        def refuse(operation: str, owner: Any) -> None:
            self._point += 1
            if time.monotonic() < end_s:
                fail(operation, owner, network_code if operation.startswith(NETWORK) else file_code)

        self.arm(0, refuse, False)
        self._name_of = partial(_io_operation, known=_OPERATIONS | _LOOKS)

    def disarm(self) -> list[str]:
        """Stop observing, and return the names of the I/O operations since `arm`."""
        self._action = None
        sys.setprofile(None)
        return self._operations

    def _observe(self, frame: FrameType, event: str, function: Any) -> None:
        action = self._action
        if action and (name := self._name_of(frame, event, function)):
            self._operations.append(name)
            if len(self._operations) == self._point + 1:
                try:
                    action(name, function.__self__ if event == "c_call" else None)
                except Exception:
                    sys.settrace(self._observe_again)  # Python drops a profiler that raises
                    # The frame may retry the operation without calling any Python function, so its
                    # lines are traced too.
                    frame.f_trace = self._observe_again
                    raise

    def _observe_again(self, *_: object) -> None:
        sys.settrace(None)
        sys.setprofile(self._observe)


def _io_operation(
    frame: FrameType, event: str, function: Any, known: set[str] = _OPERATIONS
) -> str:
    """Return the name of the I/O operation that a profiler event starts, or else an empty text."""
    if event != "c_call" or function.__name__ not in _NAMES:
        return ""

    owner = function.__self__
    name = f"{(function.__module__ or type(owner).__module__).lstrip('_')}.{function.__name__}"
    if name not in known or frame.f_code.co_name in _WAKEUPS:
        return ""

    caller = frame.f_globals.get("__name__", "")
    if caller.startswith(_NOT_THE_PLUGIN) or _is_in_memory(name, owner):
        return ""

    with suppress(OSError, ValueError):
        if name == "io.write" and syncs_each_write(owner.fileno()):
            return "posix.fdatasync"

    return name


def _is_in_memory(operation: str, owner: Any) -> bool:
    """Tell whether an operation works only on a buffer, so that no outage can make it fail.

    An event loop's TLS connections encrypt between buffers, so only their sockets get the faults.
    An `SSLSocket` uses the same native methods, but its calls of them reach the network.
    """
    if isinstance(owner, io.BytesIO | io.StringIO | ssl.MemoryBIO):
        return True

    return operation.startswith("ssl.") and isinstance(getattr(owner, "owner", None), ssl.SSLObject)


def _plugin_step(frame: FrameType, event: str, function: Any) -> str:
    """Name a profiler event by its line, if it is a native call or a return in the plugin's code.

    Any code outside this library and the standard library counts as the plugin's. Return an empty
    text for all other events.
    """
    package = frame.f_globals.get("__name__", "").partition(".")[0]
    is_step = event in ("c_call", "return") and package not in _NO_PLUGINS
    return f"line {frame.f_lineno} of {frame.f_code.co_qualname}" if is_step else ""


def points_for(fault: str, operations: Sequence[str]) -> list[int]:
    """Return the positions in a call's I/O operations at which a fault is worth injecting.

    A position is left out if the fault would have the same effect as at a neighbouring position.
    The fault "fail" gets only the operations that can fail, and "stall" gets only one position.
    """
    if fault == "fail":
        return [point for point, operation in enumerate(operations) if operation in _MAY_FAIL]
    if fault == "fill":  # the disk stays full to the end of the call
        return [0] if operations else []
    if fault == "kill":  # Kill just after each operation that may change the stored data.
        return [
            point
            for point, operation in enumerate(operations, 1)
            if not operation.endswith(_UNSEEN + _READS)
        ]
    points = [
        point
        for point, operation in enumerate(operations)
        if not point or not operation.endswith(_UNSEEN)
    ]
    # A stall takes seconds, so it is injected only at the last position.
    return points[-1:] if fault == "stall" else points


def is_sync_or_request(operation: str) -> bool:
    """Tell whether an I/O operation syncs a file, or leaves durability to a server."""
    return operation.endswith("sync") or operation.startswith((*NETWORK, "select."))


def lacks_sync(operations: Sequence[str]) -> bool:
    """Tell whether a call's I/O operations write and publish a file, but certainly never sync it.

    A file is published by a link or a rename. The result is false if any operation, such as one of
    SQLite or on a socket, might have made the data durable in another way.
    """
    names = {*operations} - {"fcntl.flock", "fcntl.lockf"}
    return (
        "io.write" in names
        and not names.isdisjoint({"posix.link", "posix.rename", "posix.replace"})
        and all(
            operation.startswith(("posix.", "io.")) and "sync" not in operation
            for operation in names
        )
    )


def fail(operation: str, owner: Any, code: int = 0) -> None:
    """Simulate the failure of an I/O operation, by raising the error that it would raise.

    `owner` is the file, socket or SQLite connection that the operation is made on. `code` is the
    errno; by default, a reset connection or an I/O error. Operations that cannot fail are left
    alone.
    """
    if operation not in _MAY_FAIL | _LOOKS:
        return

    if operation.startswith("sqlite3."):
        connection = getattr(owner, "connection", owner)
        if isinstance(connection, sqlite3.Connection):
            connection.rollback()  # as SQLite does after this error
        error = sqlite3.OperationalError("disk I/O error")
        error.sqlite_errorcode = sqlite3.SQLITE_IOERR
        error.sqlite_errorname = "SQLITE_IOERR"
        raise error

    if isinstance(owner, socket.socket):
        with suppress(OSError):
            owner.shutdown(socket.SHUT_RDWR)

    code = code or (errno.ECONNRESET if operation.startswith(NETWORK) else errno.EIO)
    raise OSError(code, os.strerror(code))
