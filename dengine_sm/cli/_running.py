"""Tells whether a node runs in a data directory, and where it serves."""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from dengine_sm._connect.target import socket_of
from dengine_sm._rpc import _unix
from dengine_sm.config import is_loopback
from dengine_sm.errors import StorageError, StorageLockedError
from dengine_sm.files import DirectoryLock

_ADDRESS = ".address"
"""The file in a data directory that holds the address of the server of `dengine-sm run`.

Its name begins with a dot, because nodes ignore such files in their directory.
"""
_ANY_INTERFACE = {"0.0.0.0": "127.0.0.1", "[::]": "[::1]"}  # noqa: S104 - nothing binds here


@contextmanager
def noting_address(data_dir: Path, address: str, has_tls: bool) -> Iterator[None]:
    """Keep the address of a node's server in its data directory while the block runs.

    CLI commands can then reach the server with the directory as their `--target`.
    """
    host, _, port = address.rpartition(":")
    address = f"{_ANY_INTERFACE.get(host, host)}:{port}"
    if has_tls:
        address = f"https://{address}"
    elif not is_loopback(address):  # a token may go there in clear text, as it stays on this host
        address = f"http://{address}"

    file = data_dir / _ADDRESS
    with suppress(OSError):  # a full disk must not keep the node from serving reads
        file.write_text(json.dumps([address, socket.gethostname(), os.getpid()]))
    try:
        yield
    finally:
        with suppress(OSError):
            file.unlink()


def address_in(data_dir: Path) -> str | None:
    """Return the address of the node that `connect` or `dengine-sm run` runs in a directory.

    The result is None if no such node serves on this host.
    """
    if hosted := primary_address(data_dir):
        return hosted
    with suppress(OSError, ValueError, TypeError):
        address, host, pid = json.loads((data_dir / _ADDRESS).read_text())
        # Trust the file only if its process holds the lock on this host. A killed node leaves the
        # file behind, and inside a container the address would lead to another server.
        is_its_lock = (data_dir / "LOCK").read_text().strip() == str(pid)
        if host == socket.gethostname() and is_its_lock and is_in_use(data_dir):
            return str(address)
    return None


def primary_address(data_dir: Path) -> str | None:
    """Return the socket address of a directory's primary worker, or None if it has none."""
    with suppress(OSError):  # a killed primary worker leaves its socket
        _unix.connect(str(socket_of(data_dir))).close()
        return f"unix:{socket_of(data_dir)}"
    return None


def is_in_use(data_dir: Path) -> bool:
    """Tell whether a process holds a data directory's exclusive lock, as a node does."""
    try:
        with DirectoryLock(data_dir).held(is_reader=True):
            return False
    except StorageError as exc:
        return isinstance(exc, StorageLockedError)
