"""Tells the host of a directory which code the live processes have.

Each connection holds a lock on a file of its own in `.connect/`, which the kernel releases when its
process dies. Unlike the `peers` socket, that outlasts a takeover: a new host sees all processes at
once, also those that have not connected to it yet.

A file has `[[version, schema], declarations]` as JSON. Version 0.3.0 reads exactly that shape, so
the settings are one more declaration, in the form of an index of a field without a name.
"""

from __future__ import annotations

import io
import json
import os
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple

import attrs

from dengine_sm._base.forks import uninherited_file
from dengine_sm._base.platform import is_daemonic, lock
from dengine_sm._connect.election.fingerprint import CLASS, Declarations, Description
from dengine_sm._connect.election.inferred_service import Process, Service, ServiceRank
from dengine_sm._connect.election.loaded_code import differences
from dengine_sm._connect.election.rules import Candidate
from dengine_sm._connect.target import Directory
from dengine_sm.config import HistorySection
from dengine_sm.errors import StorageError
from dengine_sm.files import is_full_disk, storage_errors

_PREFIX = "process-"
_HAS_COMMANDED = b"!"
"""A process appends this mark to the JSON in its file before its first command."""


class Member(NamedTuple):
    """What the file of a live connection says."""

    code: Any
    """The version and the schema's digest; None for a client."""
    indexes: Declarations
    has_commanded: bool
    rank: Any = None
    """The version, and the time of loading. This and the rest are None for a process of 0.3.0."""
    schedules: dict[str, str] | None = None
    history: list[Any] | None = None
    described: list[Any] | None = None
    """Three fields of a `Process`, and whether it is daemonic; None for 0.4.0 or earlier."""

    @property
    def process(self) -> Process | None:
        """What decides whether it is the service, if it tells."""
        if self.described is None:
            return None
        code, programs, is_declared = self.described[:3]
        return Process(code, programs, is_declared, self.has_commanded)


class Membership:
    """One connection's file, and what the files of all connections say.

    Args:
        machine: describes the class that this process has.
        directory: holds the files, and has the retention that this process declares.
        own: this process. If it never hosts, its code does not count.
    """

    def __init__(self, machine: Description, directory: Directory, own: Candidate) -> None:
        code = None if own.is_client else own.code
        self._path = directory.socket.with_name(f"{_PREFIX}{os.getpid()}-{os.urandom(4).hex()}")
        self._code, self._schedules = [machine.version, machine.schema], machine.schedules
        self._rank = [machine.version, code.loaded_ns if code else 0]
        self.process = Process(own.code.modules, machine.programs, bool(directory.host))
        """What decides whether this process is the service, as it was at its start."""
        described = [*attrs.astuple(self.process, recurse=False)[:3], is_daemonic()]
        retention = directory.history and attrs.astuple(directory.history)
        settings = json.dumps([self._rank, self._schedules, retention, described])
        declared = [("", settings, False), *sorted(machine.indexes)]
        self._text = json.dumps([self._code, declared] if code else [None, []]).encode()
        self._file: io.FileIO | None = None
        self.has_commanded = self._is_put_off = False
        self.service = Service()
        """What the data records of its service, once this process has hosted."""

    def enter(self) -> None:
        """Create this connection's file; on a full disk, only before its first command."""
        try:
            self._create()
        except StorageError as exc:
            self._is_put_off = is_full_disk(exc) and not self.has_commanded
            if not self._is_put_off:
                raise

    def _create(self) -> None:
        """Create and lock this connection's file unless it is there. The folder must exist."""
        if self._file is not None and self._path.exists():
            return
        self.leave()
        aside = self._path.with_name(f"new-{self._path.name}")
        with storage_errors(self._path, "write"), ExitStack() as stack:
            stack.callback(aside.unlink, missing_ok=True)
            self._file = uninherited_file(aside, "w")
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
            if self._is_put_off:
                self._create()
            if self._file is not None:
                with storage_errors(self._path, "write"):
                    self._file.write(_HAS_COMMANDED)
            self.has_commanded = True

    def is_commanded(self) -> bool:
        """Tell whether a live process with this one's schema and schedules has sent a command."""
        return self.has_commanded or any(
            one.has_commanded for one in self._live() if self._is_alike(one)
        )

    def has_other_schema(self) -> bool:
        """Tell whether a process that counts has another schema, or other schedules."""
        return any(not self._is_alike(one) for one in self._counting())

    def _counting(self) -> Iterator[Member]:
        """Yield the live processes that can hold up a deploy: the service and its successors."""
        for one in self._live():
            process = one.process
            if one.code and not (process and self.service.rank_of(process) is ServiceRank.READER):
                yield one

    def other_processes(self) -> list[Process]:
        """Describe the other live processes that can host.

        One of an earlier release tells only its schema, and counts once it has sent a command.
        """
        found = []
        for one in self._live(but=self._path):
            if one.code and (process := one.process) is not None:
                found.append(process)
            elif one.code and one.has_commanded:
                code = self.process.code if self._is_alike(one) else {CLASS: ""}
                found.append(Process(code, (), has_commanded=True))
        return found

    def waiting_workers(self) -> list[bool]:
        """Tell of each other live process that may host whether it could save for this one."""
        return [
            one.code == self._code
            and not any((one.described or ())[3:4])
            and one.process is not None
            and not differences(self.process.code, one.process.code)
            for one in self._live(but=self._path)
            if one.code
        ]

    def has_third_code(self, other: dict[str, str], since_ns: int) -> bool:
        """Tell whether a later live process has neither this one's code nor the other."""
        return any(
            all(differences(code, process.code) for code in (self.process.code, other))
            for one in self._live()
            if (process := one.process) and one.has_commanded and one.rank[1] > since_ns
        )

    def has_lower_version(self) -> bool:
        """Tell whether a live process that may host has a lower version."""
        return any(one.code and one.code[0] < self._code[0] for one in self._live())

    def has_higher_version(self) -> bool:
        """Tell whether a live process that may host has a higher version."""
        return any(one.code and one.code[0] > self._code[0] for one in self._live())

    def _is_alike(self, other: Member) -> bool:
        return other.code == self._code and other.schedules in (None, self._schedules)

    def kept_schedules(self, stored: dict[str, str]) -> set[str]:
        """Name the schedules that this process must neither end nor edit.

        It ends none that a live process may declare, and edits none that a newer one has set.
        """
        kept, ended = set[str](), stored.keys() - self._schedules.keys()
        for one in self._counting():
            kept |= ended if one.schedules is None else ended & one.schedules.keys()
            if one.schedules and one.rank > self._rank:
                kept |= {name for name, _ in stored.items() & one.schedules.items()}
        return kept

    def retentions(self, *, only_newer: bool = False) -> list[HistorySection]:
        """Return the retentions that the live processes declare."""
        least = self._rank if only_newer else []
        return [
            HistorySection(*one.history) for one in self._live() if one.history and one.rank > least
        ]

    def declarations(self) -> Declarations:
        """Return the indexes that the live processes declare."""
        return frozenset(index for one in self._live() for index in one.indexes)

    def count(self) -> int:
        """Return how many connections are live; this removes the files of dead ones."""
        return len([*self._live()])

    def _live(self, but: Path | None = None) -> Iterator[Member]:
        for path in self._path.parent.glob(f"{_PREFIX}*"):
            if path == but:
                continue
            with suppress(OSError, ValueError), open(path, "rb") as file:
                try:
                    lock(file.fileno(), is_shared=True)
                except BlockingIOError:
                    text = file.read()
                    code, declared = json.loads(text.removesuffix(_HAS_COMMANDED))
                    indexes = frozenset(tuple(one) for one in declared if one[0])
                    settings: Any = next((json.loads(one[1]) for one in declared if not one[0]), [])
                    yield Member(code, indexes, text.endswith(_HAS_COMMANDED), *settings[:4])
                else:
                    path.unlink()
