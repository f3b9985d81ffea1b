"""Installs a snapshot over a machine that has rows: verifies it, resets the machine, and fills it.

This is needed only when a program calls the machine directly; a node installs into a new machine.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from inspect import iscoroutinefunction
from pathlib import Path
from typing import Protocol

from dengine_sm._base.concurrency.loop_thread import run_in_new_loop
from dengine_sm._base.concurrency.threads import in_thread
from dengine_sm.contract import LogId, SnapshotMetadata
from dengine_sm.errors import SnapshotError, SnapshotFormatError
from dengine_sm.snapshots import PublishedSnapshot
from dengine_sm.storage._memory import MemoryEngine
from dengine_sm.storage._snapshot_file import Snapshot, WriteRows
from dengine_sm.storage._storage import Storage


class Replaceable(Protocol):
    """What a `Replacement` uses of its machine, which documents each member.

    Some names are private, because users subclass the built-in machines, and may use any public
    name for a member of their own.
    """

    directory: Path
    snapshot_format: str
    readable_formats: Sequence[str]
    _newest_snapshot: SnapshotMetadata | None

    def start(self) -> None: ...
    def stop(self) -> None: ...
    async def reset(self) -> None: ...
    def last_applied(self) -> LogId: ...

    def _begin(self) -> None: ...
    def _end(self) -> None: ...
    def _read_state(self) -> None: ...
    def _pass_snapshot_rows(self, snapshot: Snapshot, write: WriteRows) -> None: ...


class Handover:
    """What a `Replacement` shares with the `start`, `stop` and `reset` of its machine.

    This object does not refer to the machine, because a shallow copy of the machine shares it.
    """

    def __init__(self) -> None:
        self.incoming: Snapshot | None = None
        """The snapshot that replaces the state; `start` installs it before it allows reads."""
        self.lock = threading.RLock()
        """Held while the state is replaced, so that another thread's start or stop waits."""

    def __reduce__(self) -> tuple[type[Handover], tuple[()]]:
        """Give a pickled or deeply copied machine a lock of its own."""
        return Handover, ()

    def take_incoming(self) -> Snapshot | None:
        """Return the snapshot that a start has to install, and forget it."""
        incoming = self.incoming
        self.incoming = None
        return incoming


class Replacement:
    """Replaces the state of one machine, and keeps its starts and stops out of the way meanwhile.

    Args:
        machine: the machine whose state is replaced.
        storage: holds that machine's engine.
        handover: belongs to that machine.
        fill: writes a snapshot into the empty engine.
    """

    def __init__(
        self,
        machine: Replaceable,
        storage: Storage,
        handover: Handover,
        fill: Callable[[Snapshot], None],
    ) -> None:
        self._machine = machine
        self._storage = storage
        self._handover = handover
        self._fill = fill

    def is_needed(self) -> bool:
        """Tell whether the machine has a state to replace: an applied entry, or any row.

        The log id alone cannot tell, because a partly installed state reports `LogId.ZERO`.
        """
        if self._machine.last_applied() != LogId.ZERO:
            return True
        if isinstance(store := self._storage.store, MemoryEngine):
            # A scan is avoided, because from then on the engine would maintain a sorted list of
            # keys.
            return store.size_bytes > 0
        with closing(store.view()) as view:
            return any(view.scan(b"", None))

    async def run(self, metadata: SnapshotMetadata, directory: Path) -> None:
        """Verify the whole snapshot, and then replace the state by it."""
        snapshot = Snapshot(metadata, await in_thread(directory.resolve))
        await in_thread(self._verify, snapshot)

        machine = self._machine
        is_async = iscoroutinefunction(machine.start) or iscoroutinefunction(machine.stop)
        if is_async and not isinstance(self._storage.store, MemoryEngine):
            # A subclass's async `start` or `stop` has to run on this event loop, to which its tasks
            # belong.
            await self._reset_to(snapshot)
        else:
            await in_thread(self._replace, snapshot)

    def _verify(self, snapshot: Snapshot) -> None:
        machine = self._machine
        directory = snapshot.directory
        if directory == machine.directory.resolve():
            text = f"{directory}: is the machine's own directory, expected another one"
            raise SnapshotError(text, path=directory)

        format = snapshot.metadata.format
        if format not in ("", machine.snapshot_format, *machine.readable_formats):
            text = f"{directory}: has format {format!r}, expected {machine.snapshot_format!r}"
            raise SnapshotFormatError(text, path=directory)

        PublishedSnapshot(snapshot.metadata, directory, size_bytes=0).verify()
        machine._pass_snapshot_rows(snapshot, self._refuse_long_keys)

    def _refuse_long_keys(self, rows: Mapping[bytes, bytes | None]) -> None:
        if error := self._storage.blame(rows):
            raise error

    def _replace(self, snapshot: Snapshot) -> None:
        with self._handover.lock:
            # This raises if the machine was stopped while the snapshot was being verified.
            self._machine.last_applied()
            if isinstance(self._storage.store, MemoryEngine):
                self._overwrite(snapshot)
            else:
                run_in_new_loop(self._reset_to(snapshot))

    async def _reset_to(self, snapshot: Snapshot) -> None:
        self._handover.incoming = snapshot
        try:
            await self._machine.reset()
            # `start` takes the snapshot and installs it. If the snapshot is still there, a
            # subclass's `reset` has not called `start`.
            if self._handover.incoming is not None:
                self._fill(snapshot)
                self._machine._read_state()
        finally:
            self._handover.incoming = None

    def _overwrite(self, snapshot: Snapshot) -> None:
        """Replace the rows of a `MemoryEngine` by those of a snapshot, in one write.

        A reset is not used, because nothing waits for running reads of this engine. They would find
        the engine empty.
        """
        machine = self._machine
        storage = self._storage
        storage.is_open = False
        machine._end()

        try:
            with closing(storage.store.view()) as view:
                rows: dict[bytes, bytes | None] = {key: None for key, _ in view.scan(b"", None)}
            machine._pass_snapshot_rows(snapshot, rows.update)
            storage.store.write(rows)
            storage.store.flush()
            storage.failure = machine._newest_snapshot = None
        finally:
            machine._begin()
            storage.is_open = True
