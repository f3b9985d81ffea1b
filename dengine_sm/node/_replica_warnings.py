"""Lets the processes of a directory put a warning about their replicas into the node's status.

A warning is a file on which its process holds a lock. So it outlasts a takeover, and ends with that
process.
"""

from __future__ import annotations

import io
import os
from contextlib import suppress
from pathlib import Path

from dengine_sm._base.forks import uninherited
from dengine_sm._base.platform import lock

_FOLDER, _PREFIX = ".connect", "replica-"


class _File(io.FileIO):
    def fileno(self) -> int:
        return -1 if self.closed else super().fileno()


class ReplicaWarning:
    """The warning of one connection; for one thread at a time."""

    def __init__(self, data_dir: Path) -> None:
        self._data_dir = data_dir
        self._path = data_dir / _FOLDER / f"{_PREFIX}{os.getpid()}-{os.urandom(4).hex()}"
        self._file: _File | None = None

    def show(self, text: str) -> None:
        """Replace the warning. A full disk must not fail a query, so an error is ignored."""
        self.clear()
        replica_warnings(self._data_dir)  # removes the files of dead processes
        aside = self._path.with_name(f"new-{self._path.name}")
        with suppress(OSError):
            try:
                self._file = uninherited(lambda: _File(aside, "w"))
                lock(self._file.fileno(), is_shared=False)
                self._file.write(f"process {os.getpid()}: {text}".encode())
                aside.rename(self._path)  # after the lock, or a reader would remove it as stale
            finally:
                aside.unlink(missing_ok=True)

    def clear(self) -> None:
        """Remove the warning, if there is one."""
        file, self._file = self._file, None
        if file is not None:
            with suppress(OSError):
                self._path.unlink()
            file.close()


def replica_warnings(data_dir: Path) -> list[str]:
    """Return the warnings of the live processes."""
    found = set[str]()
    for path in (data_dir / _FOLDER).glob(f"{_PREFIX}*"):
        with suppress(OSError), open(path, "rb") as file:
            try:
                lock(file.fileno(), is_shared=True)
            except BlockingIOError:
                found.add(file.read().decode(errors="replace"))
            else:
                path.unlink()
    return sorted(found)
