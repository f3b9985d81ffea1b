"""Shares one LMDB environment for each file within a process.

LMDB's locks do not allow a process to open a file twice. So each user of a file holds a `Lease` on
the shared environment. That class has nothing to do with the leases of keys.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from pathlib import Path

import attrs
import lmdb


@attrs.define
class _Process:
    lock: threading.RLock = attrs.field(factory=threading.RLock)
    leases: dict[int, tuple[tuple[int, int], lmdb.Environment]] = attrs.field(factory=dict)
    """The file's identity and the environment of each lease, by the lease's `id`."""


_processes: dict[int, _Process] = {}
"""The leases of each process, by process id, as a forked child must not use inherited ones."""


class Lease:
    """Keeps an environment open until this object is closed or dropped.

    The writer and the shared readers of a process all use the environment that was opened first,
    with the options of its opener. So even a reader opens the environment as writable.

    Args:
        file: `data.mdb`.
        open_environment: called if this process does not have the file open.
    """

    def __init__(self, file: Path, open_environment: Callable[[], lmdb.Environment]) -> None:
        self._process = process = _processes.setdefault(os.getpid(), _Process())
        with process.lock:
            known = dict([*process.leases.values()]).get(_identity(file)) if file.exists() else None
            self.environment = open_environment() if known is None else known
            process.leases[id(self)] = _identity(file), self.environment

    def close(self) -> None:
        """Give up this lease, and close the environment if no other lease has it.

        In a forked child, an inherited lease does nothing.
        """
        process = self._process
        if process is _processes.get(os.getpid()):
            with process.lock:
                held = process.leases.pop(id(self), None)
                if held is not None and held not in [*process.leases.values()]:
                    self.environment.close()

    __del__ = close


def _identity(file: Path) -> tuple[int, int]:
    status = file.stat()
    return status.st_dev, status.st_ino
