"""Opens an engine's files without releasing the engine's locks.

A process loses all its POSIX locks on a file when it closes any descriptor of that file. The node
reads and syncs the files of a closed engine. A shared reader in the same process may hold locks on
those files meanwhile, so the node must not close its descriptors until that reader is done.
"""

from __future__ import annotations

import os
import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import attrs

from dengine_sm._base.system.platform import sync
from dengine_sm._base.system.shortage import matching
from dengine_sm.files import sync_path, sync_tree


@attrs.define
class _Directory:
    users: set[int] = attrs.field(factory=set)
    descriptors: dict[tuple[int, int], int] = attrs.field(factory=dict)


@attrs.define
class _Process:
    lock: threading.RLock = attrs.field(factory=threading.RLock)
    directories: defaultdict[tuple[int, int], _Directory] = attrs.field(
        factory=lambda: defaultdict(_Directory)
    )


_processes: dict[int, _Process] = {}
"""The open descriptors and their mutex, by process id.

A forked child needs an entry of its own: it inherits no POSIX locks, and may inherit a held mutex.
"""


class StateFiles:
    """Opens the files of a state's directory, and keeps their descriptors open.

    Closing a descriptor would release this process's POSIX locks on the file. So the descriptors
    stay open until every `StateFiles` of that directory in this process is closed.
    """

    def __init__(self, directory: Path) -> None:
        self._process = _processes.setdefault(os.getpid(), _Process())
        self._key: tuple[int, int] | None = None
        key = _identity(directory)
        with self._process.lock:
            self._key = key
            self._process.directories[key].users.add(id(self))

    def descriptor(self, path: Path) -> int:
        """Return a descriptor of a file, which the caller must not close."""
        assert self._key is not None
        with self._process.lock:
            descriptors = self._process.directories[self._key].descriptors
            if (file_id := _identity(path)) not in descriptors:
                descriptors[file_id] = os.open(path, os.O_RDONLY)
            return descriptors[file_id]

    def close(self) -> None:
        """Release the directory; its last user in this process closes the descriptors."""
        if self._key is None or self._process is not _processes.get(os.getpid()):
            return
        with self._process.lock:
            key, self._key = self._key, None
            directory = self._process.directories[key]
            directory.users.discard(id(self))
            if not directory.users:
                del self._process.directories[key]
                for descriptor in directory.descriptors.values():
                    os.close(descriptor)

    __del__ = close


@contextmanager
def opened(path: Path) -> Iterator[int]:
    """Yield a read-only descriptor of a state's file.

    Other callers share the descriptor and its offset, so read it with `pread`.
    """
    with closing(StateFiles(path.parent)) as files:
        yield files.descriptor(path)


def sync_state(directory: Path) -> None:
    """Make a state's directory durable, with everything in it."""
    for path in matching(directory, "*"):
        if path.is_file():
            with opened(path) as descriptor:
                sync(descriptor)
        elif not path.is_symlink():
            sync_tree(path)
    sync_path(directory)


def _identity(path: Path) -> tuple[int, int]:
    status = path.stat()
    return status.st_dev, status.st_ino
