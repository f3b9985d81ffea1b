"""Unix sockets, whose addresses have the form `unix:/absolute/path`."""

from __future__ import annotations

import os
import socket
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager

from dengine_sm._base.system.forks import uninherited
from dengine_sm._base.system.platform import DESCRIPTORS

_LONGEST_PATH_BYTES = 103
"""The longest path that fits a socket address on macOS. Linux allows 107 bytes."""


def path_in(address: str) -> str | None:
    """Return the path of a Unix socket's address; None for another address."""
    return address.removeprefix("unix:") if address.startswith("unix:/") else None


def listen(path: str, backlog: int = 1024) -> socket.socket:
    """Listen on a new socket file that only this user can open.

    The file's directory should be private as well.
    """
    with _new_socket() as listening, _shortened(path) as short:
        listening.bind(short)
        os.chmod(path, 0o600)
        listening.listen(backlog)
    return listening


def connect(path: str) -> socket.socket:
    """Connect to a Unix socket without waiting, or raise OSError."""
    with _new_socket() as connection, _shortened(path) as short:
        connection.connect(short)
    return connection


@contextmanager
def _new_socket() -> Iterator[socket.socket]:
    sock = uninherited(lambda: socket.socket(socket.AF_UNIX))
    try:
        sock.setblocking(False)
        yield sock
    except BaseException:
        sock.close()
        raise


@contextmanager
def _shortened(path: str) -> Iterator[str]:
    """Yield a path to the same file as `path` that is short enough for a socket address."""
    if len(os.fsencode(path)) <= _LONGEST_PATH_BYTES:
        yield path
        return

    directory, name = os.path.split(path)
    # A path through the directory's file descriptor is short, and needs no temporary directory.
    if hasattr(os, "O_PATH") and os.path.isdir(DESCRIPTORS):
        fd = os.open(directory, os.O_PATH)
        try:
            yield f"{DESCRIPTORS}/{fd}/{name}"
        finally:
            os.close(fd)
        return

    base = tempfile.gettempdir()
    base = base if len(os.fsencode(base)) < _LONGEST_PATH_BYTES - 40 else "/tmp"  # noqa: S108  # mkdtemp is safe there
    link_dir = tempfile.mkdtemp(dir=base)  # a TemporaryDirectory would be deleted by a forked child
    try:
        os.symlink(directory, f"{link_dir}/d")
        try:
            yield f"{link_dir}/d/{name}"
        finally:
            os.unlink(f"{link_dir}/d")
    finally:
        os.rmdir(link_dir)
