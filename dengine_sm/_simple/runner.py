"""Calls the four methods of a `SimpleStateMachine`, and holds all that its base class needs.

None of this is stored in the machine: its attributes are the author's, whose `save` may write all
of `vars(self)`.
"""

from __future__ import annotations

import hashlib
import inspect
import shutil
import sys
import weakref
from collections.abc import Callable, MutableMapping, MutableSequence, MutableSet, Sequence
from contextlib import suppress
from copy import deepcopy
from pathlib import Path
from typing import TYPE_CHECKING, Any

import attrs

from dengine_sm._base.signatures import mismatches
from dengine_sm._rejected import Rejected
from dengine_sm._simple import sqlite
from dengine_sm._simple.thread import MachineThread
from dengine_sm.contract import (
    ApplyResult,
    BaseStateMachine,
    Entry,
    LogId,
    Outcome,
    SnapshotMetadata,
)
from dengine_sm.errors import (
    ContractViolationError,
    NotRunningError,
    QueryError,
    SnapshotCorruptionError,
    SnapshotError,
    StorageError,
)
from dengine_sm.files import is_full_disk, storage_errors
from dengine_sm.snapshots import combined_checksum

if TYPE_CHECKING:
    from sqlite3 import Connection

_DECLARATIONS = {"same_commands_as", *inspect.get_annotations(BaseStateMachine)}
_BYTES = (bytes, bytearray, memoryview)
_APPLIED = Outcome.APPLIED  # looking up a member is slow before Python 3.12

RUNNERS: dict[int, Runner] = {}
"""By the id of their machine, which need not be hashable."""


class Runner:
    """The base class's part of one machine. The machine's thread calls its methods.

    Args:
        machine: has no state yet.
        directory: the one that its class was called with.
        init: gives a machine the empty state.
    """

    def __init__(self, machine: Any, directory: Path, init: Callable[[Any], object]) -> None:
        self._machine: Callable[[], Any] = weakref.ref(machine)
        self._init, self._cls = init, type(machine)
        # Only this folder is ever deleted, whatever else the caller's directory holds.
        self._root = directory / "working-state"
        self.thread = MachineThread(self._cls.__name__)
        self.attributes: dict[str, Any] = {
            "directory": self._root / "files",
            "_newest_snapshot": None,
        }
        """The values of the shared names for other threads; see `names.py`."""
        self.last = LogId.ZERO
        self.entry: Entry | None = None
        self.constructed: set[str] = set()
        """The attributes that the machine had before its start, which are not state."""
        self._slots = [one for one, _ in inspect.getmembers(self._cls, inspect.ismemberdescriptor)]
        RUNNERS[id(machine)] = self
        weakref.finalize(machine, RUNNERS.pop, id(machine)).atexit = False

    def create_state(self, containers: dict[str, object]) -> None:
        """Run `__init__` in an empty directory; `containers` are the attributes of the class."""
        machine, self._containers = self._machine(), containers
        with storage_errors(self._root, "create"):
            with suppress(FileNotFoundError):
                shutil.rmtree(self._root)
            (self._root / "files").mkdir(parents=True)
        # A container in the class body would be one state for all machines, and outlast a stop.
        for name, value in containers.items():
            is_reserved = name.startswith("__") or name in _DECLARATIONS or name in vars(machine)
            if isinstance(value, MutableMapping | MutableSequence | MutableSet) and not is_reserved:
                setattr(machine, name, deepcopy(value))
        self._init(machine)
        # The node reads these before a start, and would miss them.
        if late := sorted(_DECLARATIONS & vars(machine).keys() - self.constructed):
            raise violation(self._cls, *(f"{name}: expected a class attribute" for name in late))
        self._adopt_connections()

    def discard_state(self) -> None:
        """Have the machine release its state, and delete that."""
        machine = self._machine()
        try:
            # The author's own `close`, such as one that closes a ticket, takes arguments.
            (self.close if mismatches(Runner.close, machine.close) else machine.close)()
        finally:
            for name in vars(machine).keys() - self.constructed:
                del vars(machine)[name]
            shutil.rmtree(self._root, ignore_errors=True)

    def close(self) -> None:
        """Close the machine's `sqlite3` connections."""
        for db in self._connections().values():
            db.close()

    def _connections(self) -> dict[str, Connection]:
        if not (kind := getattr(sys.modules.get("sqlite3"), "Connection", None)):
            return {}
        machine, found = self._machine(), {}
        for name, value in vars(machine).items():  # a loop is faster, and this runs for each entry
            if isinstance(value, kind) and name not in self.constructed:
                found[name] = value
        for name in self._slots:
            if isinstance(value := getattr(machine, name, None), kind):
                found[name] = value
        return found

    def _end_transactions(self, verb: str) -> None:
        if connections := self._connections():
            sqlite.end_transactions(connections.values(), verb)

    def _adopt_connections(self) -> None:
        for name, db in self._connections().items():
            for file in sqlite.files_of(db):
                if not file.resolve().is_relative_to(self._root.resolve()):
                    raise violation(
                        self._cls,
                        f"{name}: has opened {file}, expected ':memory:' or a file in "
                        "self.directory, because two instances run at once",
                    )
        self._end_transactions("commit")

    def present_entry(self) -> Entry:
        """Return the entry that is being applied, with its format."""
        if (entry := self.entry) is None:  # no snapshot holds it, so replicas would differ
            raise AttributeError("self.entry exists only in apply; keep what you need in the state")
        own = self._machine().snapshot_format
        return entry if entry.format else attrs.evolve(entry, format=own)

    def apply_all(self, chunk: Sequence[Entry]) -> list[ApplyResult]:
        """Call `apply` for each entry that has a command."""
        results, machine = [], self._machine()
        for entry in chunk:
            self.entry = entry
            try:
                results.append(self._apply_one(machine, entry))
            except BaseException as exc:
                exc.add_note(f"while applying the entry {entry.log_id}")
                self.thread.failure = exc
                if isinstance(exc, StorageError):
                    self.thread.require_running()  # reports damage: the node must not reopen
                raise
            finally:
                self.entry = None
        self.last = chunk[-1].log_id
        return results

    def _apply_one(self, machine: Any, entry: Entry) -> ApplyResult:
        try:
            answer: object = machine.apply(entry.data) if entry.data else None
        except Rejected as exc:
            self._end_transactions("rollback")
            reason = str(exc).encode(errors="backslashreplace")
            return ApplyResult(entry.index, Outcome.REJECTED, reason)
        self._end_transactions("commit")
        if answer is None:
            return ApplyResult(entry.index, _APPLIED)
        if not isinstance(answer, _BYTES):
            observed = type(answer).__name__
            raise violation(self._cls, f"apply: returned {observed}, expected bytes or None")
        return ApplyResult(entry.index, _APPLIED, bytes(answer))

    def answer(self, query: bytes) -> bytes:
        """Call `query`."""
        try:
            answer: object = self._machine().query(query)
        except (QueryError, StorageError, NotRunningError):
            raise
        except Exception as exc:
            kind = "" if isinstance(exc, Rejected) else f"{type(exc).__name__}: "
            raise QueryError(f"{kind}{exc}") from exc
        finally:
            self._end_transactions("rollback")
        if not isinstance(answer, _BYTES):
            raise violation(self._cls, f"query: returned {type(answer).__name__}, expected bytes")
        return bytes(answer)

    def save(self, path: Path) -> None:
        """Call `save`, and check what it has written."""
        sqlite.checkpoint(self._connections().values())
        try:
            with storage_errors(path, "save"):
                self._machine().save(path)
        except StorageError:
            raise
        except Exception as exc:
            raise self._snapshot_error("save", path, exc) from exc
        written = sorted(one.name + "/" * one.is_dir() for one in path.parent.iterdir())
        if written != [path.name]:
            text = f"{self._cls.__name__}.save: wrote {written or 'nothing'}"
            raise SnapshotError(f"{text}, expected one closed file at its path", path=path)

    def load(self, metadata: SnapshotMetadata, snapshot: Path) -> None:
        """Call `load`; if that fails, the state is empty again."""
        # With a copy, `sqlite3.connect(path)` cannot change the snapshot or come to depend on it.
        machine, copy = self._machine(), self._root / "loaded"
        with storage_errors(snapshot, "copy"):
            shutil.copyfile(_saved_file(snapshot, metadata.checksum), copy)
        self.attributes["loaded_format"] = metadata.format or machine.snapshot_format
        try:
            if (result := machine.load(copy)) is not None:
                observed = f"load: returned {type(result).__name__}"
                text = f"{observed}, expected None, and the state stored in self"
                raise violation(self._cls, text)
            self._adopt_connections()
        except Exception as exc:
            self.discard_state()
            self.create_state(self._containers)
            if is_full_disk(exc):  # the snapshot is sound, and an older one would not help
                raise StorageError(f"{snapshot}: cannot load: {exc}", path=copy) from exc
            raise self._snapshot_error("load", snapshot, exc) from exc
        self.last = metadata.last_included

    def _snapshot_error(self, method: str, path: Path, cause: Exception) -> SnapshotError:
        if isinstance(cause, ContractViolationError):
            return SnapshotError(f"{path}: {cause}", path=path)
        text = f"{path}: {self._cls.__name__}.{method} raised {type(cause).__name__}: {cause}"
        return SnapshotError(text, path=path)


def violation(cls: type, *findings: str) -> ContractViolationError:
    """Return the error for mistakes in a subclass."""
    text = "; ".join(f"{cls.__name__}.{finding}" for finding in findings)
    return ContractViolationError(text, name=cls.__name__, findings=findings)


def _saved_file(snapshot: Path, checksum: bytes) -> Path:
    """Return the file that has the checksum; a version on another base class chose its name."""
    for path in filter(Path.is_file, snapshot.iterdir()):
        with suppress(PermissionError), path.open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").digest()
            if combined_checksum([(path.name, file.tell(), digest)]) == checksum:
                return path
    text = f"{snapshot}: expected a snapshot of one file that matches its checksum"
    raise SnapshotCorruptionError(text, path=snapshot)
