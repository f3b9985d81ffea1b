"""Tells the host of a directory which code the live processes have.

Each connection holds a lock on a file of its own in `.connect/`, which the kernel releases when its
process dies. Unlike the `peers` socket, that outlasts a takeover: a new host sees all processes at
once, also those that have not connected to it yet.
"""

from __future__ import annotations

import io
import json
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from dengine_sm._base.forks import uninherited
from dengine_sm._base.platform import lock
from dengine_sm.application import Machine
from dengine_sm.application._internal import Declarations, declarations_of, offer_of
from dengine_sm.files import storage_errors

_PREFIX = "process-"
_HAS_COMMANDED = b"!"
"""A process appends this mark to the JSON in its file before its first command."""


class _File(io.FileIO):
    def fileno(self) -> int:
        return -1 if self.closed else super().fileno()


class Membership:
    """One connection's file, and what the files of all connections say.

    Args:
        machine: the class that this process has.
        folder: holds the files.
    """

    def __init__(self, machine: type[Machine], folder: Path) -> None:
        self._path = folder / f"{_PREFIX}{os.getpid()}-{os.urandom(4).hex()}"
        offer = offer_of(machine)[machine.version].hex()
        self._code = [machine.version, offer]
        self._text = json.dumps([self._code, sorted(declarations_of(machine))]).encode()
        self._file: _File | None = None
        self.has_commanded = False

    def enter(self) -> None:
        """Create and lock this connection's file unless it is there. The folder must exist."""
        if self._file is not None and self._path.exists():
            return
        self.leave()
        aside = self._path.with_name(f"new-{self._path.name}")
        with storage_errors(self._path, "write"):
            self._file = uninherited(lambda: _File(aside, "w"))
            lock(self._file.fileno(), is_shared=False)
            self._file.write(self._text + _HAS_COMMANDED * self.has_commanded)
            aside.rename(self._path)  # after the lock, or a host would remove it as stale

    def leave(self) -> None:
        """Remove the file."""
        file, self._file = self._file, None
        if file is not None:
            with suppress(OSError):
                self._path.unlink()
            file.close()

    def note_command(self) -> None:
        """Tell the host, before a command is sent, that this process does more than read."""
        if not self.has_commanded:
            if self._file is not None:
                with storage_errors(self._path, "write"):
                    self._file.write(_HAS_COMMANDED)
            self.has_commanded = True

    def is_commanded(self) -> bool:
        """Tell whether a live process with this one's schema has sent a command."""
        return self.has_commanded or any(
            sent for code, _, sent in self._live() if code == self._code
        )

    def has_other_schema(self) -> bool:
        """Tell whether a live process has another schema."""
        return any(code != self._code for code, *_ in self._live())

    def declarations(self) -> Declarations:
        """Return the indexes that the live processes declare."""
        return frozenset(tuple(one) for _, indexes, _ in self._live() for one in indexes)

    def count(self) -> int:
        """Return how many connections are live; this removes the files of dead ones."""
        return len([*self._live()])

    def _live(self) -> Iterator[tuple[Any, Any, bool]]:
        for path in self._path.parent.glob(f"{_PREFIX}*"):
            with suppress(OSError, ValueError), open(path, "rb") as file:
                try:
                    lock(file.fileno(), is_shared=True)
                except BlockingIOError:
                    text = file.read()
                    code, indexes = json.loads(text.removesuffix(_HAS_COMMANDED))
                    yield code, indexes, text.endswith(_HAS_COMMANDED)
                else:
                    path.unlink()
