"""Lets the processes of a directory leave notes for each other, and for the node's status.

A note is a file on which its writer holds a lock. So a note outlasts a change of the primary
worker, and ends with the process that wrote it.
"""

from __future__ import annotations

import io
import json
import os
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from dengine_sm._base.system.forks import uninherited_file
from dengine_sm._base.system.platform import lock

_FOLDER = ".connect"
_READ_CACHE = "replica-"
_CHECK = "check-"
_KEY = "deploy_progress"
_MOST_READS = 5


class LockedFile:
    """A small file that one process shows to the others of its data directory.

    The writer keeps the file locked, so readers can tell when the writer has died. An instance is
    not thread-safe.

    Args:
        data_dir: the data directory.
        prefix: what the names of all files of this kind begin with.
    """

    def __init__(self, data_dir: Path, prefix: str) -> None:
        self.path = data_dir / _FOLDER / f"{prefix}{os.getpid()}-{os.urandom(4).hex()}"
        self._file: io.FileIO | None = None

    def exists(self) -> bool:
        """Tell whether the file was written, and has not been deleted since."""
        return self._file is not None and self.path.exists()

    def write(self, content: bytes) -> None:
        """Create or replace the file, or raise `OSError`. The folder `.connect/` must exist."""
        new_path = self.path.with_name(f"new-{self.path.name}")
        earlier_file = self._file
        try:
            self._file = uninherited_file(new_path, "w")
            lock(self._file.fileno(), is_shared=False)
            self._file.write(content)
            # The rename follows the lock, because readers delete an unlocked file as stale.
            new_path.rename(self.path)
        finally:
            if earlier_file is not None:
                earlier_file.close()
            new_path.unlink(missing_ok=True)

    def remove(self) -> None:
        """Remove the file, if it was written."""
        file, self._file = self._file, None
        if file is not None:
            with suppress(OSError):
                self.path.unlink()
            file.close()


def live_files(data_dir: Path, prefix: str) -> Iterator[tuple[Path, bytes]]:
    """Yield the path and content of each `LockedFile` of a kind; delete those of dead processes."""
    paths = [*(data_dir / _FOLDER).glob(f"{prefix}*")]
    for path in paths:  # this loop appends the paths that it has to read again
        with suppress(OSError), open(path, "rb") as file:
            try:
                lock(file.fileno(), is_shared=True)
            except BlockingIOError:
                yield path, file.read()
            else:
                if os.path.samestat(os.fstat(file.fileno()), path.stat()):
                    path.unlink()
                elif paths.count(path) < _MOST_READS:  # the writer has just replaced the file
                    paths.append(path)


class _Note:
    """A `LockedFile` with a text that is only a hint, so that I/O errors are ignored."""

    _prefix: str

    def __init__(self, data_dir: Path) -> None:
        self._data_dir = data_dir
        self._file = LockedFile(data_dir, self._prefix)

    def _make_folder(self) -> None:
        # The data directory is missing until its first node has created it.
        with suppress(OSError):
            self._file.path.parent.mkdir(mode=0o700, exist_ok=True)

    def _write(self, text: str) -> None:
        _notes(self._data_dir, self._prefix)  # removes the files of dead processes
        with suppress(OSError):  # a full disk must fail no call
            self._file.write(text.encode())

    def clear(self) -> None:
        """Remove the note, if there is one."""
        self._file.remove()


class StoodDownMark:
    """An empty file that says that the directory's node gives its backup to another instance.

    Workers then leave their queries to the node, which knows when its state becomes outdated. Each
    local query looks for the file, so it has a fixed name, and the next start removes it.
    """

    def __init__(self, data_dir: Path) -> None:
        self._path = str(data_dir / _FOLDER / "stood-down")

    def set(self) -> None:
        """Create the file, if the directory has workers."""
        with suppress(OSError):
            Path(self._path).touch(0o600)

    def clear(self) -> None:
        """Remove the file."""
        with suppress(OSError):
            os.unlink(self._path)

    def is_set(self) -> bool:
        """Tell whether the file exists."""
        return os.access(self._path, os.F_OK)


class ReadCacheWarning(_Note):
    """A note that says that the read cache of a process is nearly full, or too small."""

    _prefix = _READ_CACHE

    def show(self, text: str) -> None:
        """Show `text` as this process's warning about its read cache, replacing an earlier one."""
        self._write(f"process {os.getpid()}: {text}")


class CheckNote(_Note):
    """A note that shows the progress of a deploy's check of the stored rows."""

    _prefix = _CHECK

    def show(self, progress: dict[str, Any] | None) -> None:
        """Show the progress of this process's check of a deploy; None removes the note."""
        if progress is None:
            return self.clear()
        self._make_folder()
        return self._write(json.dumps(progress | {"process": os.getpid()}))


class HolderNote(_Note):
    """A note that a worker shows while its node holds the directory's lock."""

    _prefix = "holder-"

    def show(self) -> None:
        """Write the note. It has no content, so that writing it succeeds on a full disk too."""
        self._make_folder()
        self._write("")

    def is_shown(self) -> bool:
        """Tell whether any live process shows a note of this kind in this directory."""
        return bool(_notes(self._data_dir, self._prefix))


class FirstStartNote(HolderNote):
    """A note that a worker shows if it has called `serve()` on an empty directory."""

    _prefix = "first-start-"


class GaveWayNote(_Note):
    """A file by which a worker tells the others that it has deployed older code, as a rollback.

    That worker has then handed the node back to a worker that still has the newer code. The note
    keeps the other workers with the older code from each becoming the primary worker, only to hand
    the node back too.
    """

    _prefix = "gave-way-"

    def show(self, code: str) -> None:
        """Write this worker's note; `code` is the fingerprint of its application's code."""
        self._write(code)

    def shown(self) -> list[str]:
        """Return the code fingerprint of each live process that shows a `GaveWayNote`."""
        return _notes(self._data_dir, self._prefix)


def read_cache_warnings(data_dir: Path) -> list[str]:
    """Return the warnings that the live processes of a directory show about their read caches."""
    return _notes(data_dir, _READ_CACHE)


def with_live_checks(machine: Mapping[str, Any], nodes: Collection[str]) -> dict[str, Any]:
    """Return a copy of a `Machine`'s status without the deploy progress of nodes that are gone.

    During a deploy, the status shows how far each node has checked the stored rows. `nodes` has the
    names of the nodes that are alive.
    """
    return _with_checks(
        machine, [check for check in machine.get(_KEY, ()) if check["node"] in nodes]
    )


def with_local_checks(machine: Mapping[str, Any], data_dir: Path) -> dict[str, Any]:
    """Return the status of a `Machine`, adding the deploy progress of a directory's processes."""
    known_checks = machine.get(_KEY, [])
    notes = map(json.loads, _notes(data_dir, _CHECK))
    known_processes = {check.get("process") for check in known_checks}
    return _with_checks(
        machine,
        [*known_checks, *(note for note in notes if note["process"] not in known_processes)],
    )


def _with_checks(machine: Mapping[str, Any], checks: list[Any]) -> dict[str, Any]:
    others = {name: value for name, value in machine.items() if name != _KEY}
    return others | {_KEY: checks} if checks else others


def _notes(data_dir: Path, prefix: str) -> list[str]:
    """Return the distinct texts of the notes of one kind; delete the notes of dead processes."""
    try:
        contents = {content for _, content in live_files(data_dir, prefix)}
    except OSError:  # a process that is out of file descriptors may miss a note
        return []
    return sorted(content.decode(errors="replace") for content in contents)
