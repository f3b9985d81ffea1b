"""Finds the task that kills its process, among those that run beside it."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from dengine_sm._base.codec import encode, split_first

ALONE_AFTER, PARKED_AFTER = 2, 3
"""Deaths of the process during a task. One may be a deploy's, so it changes nothing."""


class TaskNote:
    """A file with `[key, deaths, code]` of each task; one that runs counts as a death in advance.

    It is not synced: it has to outlive only a killed process, and losing it costs more attempts.
    The caller lets one thread at a time change it.
    """

    def __init__(self, path: Path) -> None:
        self._path, self._fd = path, -1
        self.deaths: dict[Any, tuple[int, int]] = {}
        """How often the process has died during each unfinished task, and with which code."""
        self._running: dict[Any, tuple[int, int]] = {}
        with suppress(OSError, ValueError, TypeError):
            for key, count, code in split_first(path.read_bytes())[0]:
                self.deaths[key if type(key) is int else tuple(key)] = int(count), int(code)

    def begin(self, key: Any, code: int) -> None:
        """Note that a task begins."""
        self._running[key] = self.deaths.get(key, (0, 0))[0] + 1, code
        self._write()

    def forget(self, key: Any) -> None:
        """Note that a task has ended, or is gone."""
        self._running.pop(key, None)
        self.deaths.pop(key, None)
        self._write()

    def close(self) -> None:
        """Note that the node stops in order, whatever runs on."""
        if self._fd >= 0:
            self._running.clear()
            self._write()
            os.close(self._fd)
        self._fd, self._path = -1, Path()

    def _write(self) -> None:
        data = encode([[key, *one] for key, one in (self.deaths | self._running).items()])
        with suppress(OSError):
            if self._fd < 0:
                self._fd = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600)
            os.pwrite(self._fd, data, 0)  # the rest of a longer one is not read
