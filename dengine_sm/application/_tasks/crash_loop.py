"""Finds the task that kills its process, among those that run beside it.

A task that runs counts as a death in advance, and its outcome takes that back. A lone node notes
this in a file. A node of a cluster may lose its disk, so it commits the note with its reports.

A commit before every task would cost too much. But a crash makes the next runner take the lease,
which is a commit anyway. So a runner announces only the tasks that it finds when it takes the
lease, and those that have a death. The first crash of a task may therefore go uncounted.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from dengine_sm._base.codec import encode, split_first

ALONE_AFTER, PARKED_AFTER = 2, 3
"""Deaths of the process during a task. One may be a deploy's, so it changes nothing."""


class TaskNote:
    """The list of `[key, deaths, code]` of each task.

    The file is not synced: it has to outlive only a killed process, and losing it costs more
    attempts. The caller lets one thread at a time change the note. Changes reach the file with
    `flush`, which any thread may call, so that one write serves all changes since the last.

    Args:
        path: of the file; None if the note is kept in the log.
    """

    def __init__(self, path: Path | None) -> None:
        self._path, self._fd = path, -1
        self.deaths: dict[Any, tuple[int, int]] = {}
        """How often the process has died during each unfinished task, and with which code."""
        self._encoded: dict[Any, bytes] = {}
        """The items of the file by their keys; a task that has begun has one more death here."""
        self._is_changed, self._writing = False, threading.Lock()
        if path is not None:
            with suppress(OSError, ValueError, TypeError):
                self.load(split_first(path.read_bytes())[0])

    def load(self, noted: Iterable[Sequence[Any]]) -> None:
        """Continue from an earlier runner's note."""
        self.deaths = {
            key if type(key) is int else tuple(key): (int(count), int(code))
            for key, count, code in noted
        }
        self._encode_deaths()

    def _encode_deaths(self) -> None:
        self._encoded = {key: encode([key, *one]) for key, one in self.deaths.items()}

    def listed(self, running: Mapping[Any, int]) -> list[list[Any]]:
        """Return the note, given the code of each task that counts as running."""
        counted = {k: (self.deaths.get(k, (0, 0))[0] + 1, code) for k, code in running.items()}
        return [[k if type(k) is int else [*k], *one] for k, one in (self.deaths | counted).items()]

    def begin(self, key: Any, code: int) -> None:
        """Note that a task begins; it may run after the next `flush`."""
        if self._path is not None:
            self._encoded[key] = encode([key, self.deaths.get(key, (0, 0))[0] + 1, code])
            self._is_changed = True

    def forget(self, key: Any) -> None:
        """Note that a task has ended, or is gone."""
        self.deaths.pop(key, None)
        if self._encoded.pop(key, None):
            self._is_changed = True

    def flush(self) -> None:
        """Return when the file has all changes that were made before this call."""
        with self._writing:  # also without a change: another thread may be writing ours
            if self._is_changed and self._path is not None:
                self._is_changed = False  # before the copy, so that no later change is missed
                # This is a CBOR array of indefinite length. The rest of a longer one is not read.
                data = b"".join([b"\x9f", *self._encoded.copy().values(), b"\xff"])
                with suppress(OSError):
                    if self._fd < 0:
                        self._fd = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600)
                    os.pwrite(self._fd, data, 0)

    def close(self) -> None:
        """Note that the node stops in order, whatever runs on."""
        with self._writing:
            self._encode_deaths()
            self._is_changed |= self._fd >= 0
        self.flush()
        with self._writing:
            if self._fd >= 0:
                os.close(self._fd)
            self._fd, self._path = -1, None
