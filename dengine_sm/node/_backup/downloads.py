"""Downloads the objects of a backup for a reader: several at a time, and each range once.

A range is an object with consecutive log entries. A part is an object with a piece of a snapshot.
"""

from __future__ import annotations

import os
import shutil
import tempfile
import threading
import weakref
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import IO

from dengine_sm.backup import BackupTarget
from dengine_sm.node._backup import layout
from dengine_sm.node._backup.retries import RetryingTarget

AT_ONCE = 8
_KEPT_BYTES = 1 << 30
"""The most bytes of downloaded log ranges that are cached on disk, because a reader makes several
passes over them. The cache also takes at most a quarter of the free space.
"""


class Downloads:
    """Downloads objects of a backup ahead of their use, and caches the log ranges on disk.

    Only one thread uses an instance. That thread calls `join` before it closes the target.

    Args:
        target: the backup.
        scratch: a directory for the ranges that were read.
    """

    def __init__(self, target: RetryingTarget, scratch: Path) -> None:
        self._target = target
        self._scratch = scratch
        self._early: dict[str, tuple[threading.Thread, list[bytes]]] = {}
        self._kept: dict[str, tuple[int, int]] = {}
        self._file: IO[bytes] | None = None
        self._room = _KEPT_BYTES

    def begin(self, names: Iterable[str]) -> None:
        """Start background downloads of the first few `names`, which the caller will read next.

        A failed download is ignored here, and is repeated when the caller reads that object.
        """
        wanted = [*islice(names, AT_ONCE)]
        if len(wanted) < AT_ONCE and not self._early:
            # A few objects are not worth downloading concurrently, since each concurrent request
            # may need a connection or a process.
            return

        for name in wanted:
            if name not in self._early and name not in self._kept:
                result: list[bytes] = []
                thread = threading.Thread(target=self._try, args=(name, result), daemon=True)
                with suppress(RuntimeError):  # Python 3.12 starts no thread at exit
                    thread.start()
                    self._early[name] = thread, result

    def _try(self, name: str, result: list[bytes]) -> None:
        with suppress(Exception):
            result.append(_content(self._target.target, name))

    def _take(self, name: str) -> bytes:
        if name in self._early:
            thread, result = self._early.pop(name)
            thread.join()
            if result:
                return result[0]
        return _content(self._target, name)

    def join(self) -> None:
        """Wait for the background downloads; cache their log ranges on disk, and drop the rest."""
        while self._early:
            name, (thread, result) = self._early.popitem()
            thread.join()
            if result and name.startswith("log/"):
                self._keep(name, result[0])

    def range(self, name: str) -> bytes:
        """Return the verified content of a log range, from the cache or else from the target."""
        if self._file and name in self._kept:
            return os.pread(self._file.fileno(), *self._kept[name])
        content = self._take(name)
        self._keep(name, content)
        return content

    def _keep(self, name: str, content: bytes) -> None:
        with suppress(OSError):  # a range that is not cached is downloaded again
            if self._file is None:
                self._room = min(self._room, shutil.disk_usage(self._scratch).free // 4)
                self._file = tempfile.TemporaryFile(buffering=0, dir=self._scratch)  # noqa: SIM115
                weakref.finalize(self, self._file.close)
            offset = self._file.tell()
            if offset + len(content) <= self._room and self._file.write(content) == len(content):
                self._kept[name] = len(content), offset

    def parts(self, parts: layout.Parts) -> Iterator[bytes]:
        """Yield the verified content of each part in order, and download the next parts ahead."""
        names = parts.names()
        for position, name in enumerate(names):
            self.begin(names[position : position + AT_ONCE])
            yield self._take(name)


def _content(target: BackupTarget, name: str) -> bytes:
    if name.startswith("log/"):
        return layout.read_content(target, name)[0]
    return layout.read_object(target, name)
