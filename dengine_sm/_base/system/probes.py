"""Lets a running process answer one command line of `dengine-sm`, such as a readiness probe.

Nearly all the time of a short command goes into imports, which a running process has already made.
That process listens on an abstract Unix socket, so this works only on Linux, and leaves no file. It
reads nothing from a client. It sends each client one `Answer` as JSON, together with the *question*
that it has answered: the arguments, the release, the working directory and the `DENGINE_SM_`
variables. The client uses the answer only if that question equals its own.

A client that gets no answer runs the command itself, so a failure here costs only time.
"""

from __future__ import annotations

import json
import os
import socket
import struct
import sys
import threading
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

from dengine_sm._base.version import VERSION

_WAIT_S = 4.0
_BACKLOG = 8
_CREDENTIALS = struct.Struct("iII")
"""The layout of `SO_PEERCRED`: the process, user and group ids of a socket's other end."""


class Answer(NamedTuple):
    """The standard output and the exit code of a command."""

    output: str
    exit_code: int


def ask(words: Sequence[str]) -> Answer | None:
    """Return a running process's answer to these arguments of `dengine-sm`, if one answers."""
    if sys.platform != "linux":
        return None

    with suppress(OSError, ValueError), socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(_WAIT_S)
        connection.connect(_address(words))
        if not _is_own_user(connection):
            return None

        with connection.makefile("rb") as file:
            question, answer = json.load(file)
        if question == _question(words):
            return Answer(*answer)
    return None


@contextmanager
def answering_probes(words: Sequence[str], run: Callable[[], tuple[str, int]]) -> Iterator[None]:
    """Answer one command line in this process, which spares `dengine-sm` its imports.

    It answers only on Linux, and only a process with the same user, release, working directory and
    `DENGINE_SM_` variables. In any other case, or if `run` raises or takes over four seconds,
    `dengine-sm` runs the command itself. So the command must change nothing.

    Args:
        words: the arguments of `dengine-sm`; they are compared with their variables expanded.
        run: does the command's work, and returns its standard output and its exit code. One thread
            calls it, once for each probe.
    """
    listener = _listen(words)
    if listener is None:
        yield
        return

    is_over = threading.Event()

    def serve() -> None:
        while not is_over.is_set():
            try:
                connection, _ = listener.accept()
            except OSError:  # the block has ended, or there is no free descriptor
                is_over.wait(1)
                continue

            # After an error, the client runs the command itself, and reports the same error.
            with connection, suppress(Exception):
                if _is_own_user(connection):
                    connection.sendall(json.dumps([_question(words), run()]).encode())

    thread = threading.Thread(target=serve, name="dengine-sm probes", daemon=True)
    with listener:
        thread.start()
        try:
            yield
        finally:
            is_over.set()
            listener.shutdown(socket.SHUT_RDWR)  # this wakes `accept`
            thread.join(_WAIT_S)


def _listen(words: Sequence[str]) -> socket.socket | None:
    if sys.platform != "linux":
        return None
    try:
        return socket.create_server(_address(words), family=socket.AF_UNIX, backlog=_BACKLOG)
    except OSError:  # another process answers these words already
        return None


def _expanded(words: Sequence[str]) -> list[str]:
    """Expand the environment variables in the arguments of a command line.

    They are expanded twice, because a variable may hold a URL that contains another variable.
    """
    return [os.path.expandvars(os.path.expandvars(word)) for word in words]


def _address(words: Sequence[str]) -> str:
    """Return the name of the abstract socket for a command line.

    All users can see the name, so it contains only a checksum of the arguments. Checksums may
    collide, but the answer repeats the whole question, which the client compares with its own.
    """
    checksum = zlib.crc32(json.dumps(_expanded(words)).encode())
    return f"\0dengine-sm/probe/{checksum:08x}"


def _question(words: Sequence[str]) -> list[object]:
    """Return the arguments, with everything else that decides what they mean."""
    settings = {name: text for name, text in os.environ.items() if name.startswith("DENGINE_SM_")}
    return [VERSION, _expanded(words), os.getcwd(), settings]


def _is_own_user(connection: socket.socket) -> bool:
    """Tell whether the other end of a connection runs as the same user as this process.

    An abstract socket has no permissions, so both sides check the other.
    """
    packed = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    _, user, _ = _CREDENTIALS.unpack(packed)
    return bool(user == os.geteuid())
