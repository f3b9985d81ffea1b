"""What the state machines on an engine share: opening, failing, closing and snapshots."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, nullcontext, suppress
from functools import partial
from pathlib import Path

from dengine_sm.contract import BaseStateMachine, LogId, SnapshotMetadata, destroy_method
from dengine_sm.errors import (
    CorruptionError,
    DEngineError,
    SnapshotError,
)
from dengine_sm.files import is_copy
from dengine_sm.snapshots._crc import Hashed
from dengine_sm.snapshots._room import NeededRoom
from dengine_sm.storage._descriptors import StateFiles
from dengine_sm.storage._emptying import empty_directory, finish_emptying
from dengine_sm.storage._replacement import Handover, Replacement
from dengine_sm.storage._rows import STATE
from dengine_sm.storage._seal_and_scrub import CompleteRows
from dengine_sm.storage._snapshot_file import (
    AppliedIn,
    Snapshot,
    WriteRows,
    encoded_blocks,
    install_rows,
    size_of_rows,
    write_snapshot,
)
from dengine_sm.storage._storage import Storage
from dengine_sm.storage._store import StoredEngine
from dengine_sm.storage.engine import shared_reader_method

_SCRUB_POLL_S = 0.05


class MachineOnEngine(BaseStateMachine):
    """A state machine whose whole state is the rows of an engine.

    Args:
        storage: holds the engine, which is not open yet.
        complete_rows, applied_in: the subclass's functions that yield all rows, and that read the
            last applied log id from the row `STATE`.
    """

    def __init__(
        self, storage: Storage, complete_rows: CompleteRows, applied_in: AppliedIn
    ) -> None:
        super().__init__(storage.directory)
        self.storage_engine = engine = storage.engine
        """The engine without this package's wrappers; see `SupportsEngine`."""
        self._storage = storage
        self.__files: StateFiles | None = None
        """Keeps this process from closing any descriptor of the engine's files while the engine is
        open.

        POSIX releases a process's locks on a file when any descriptor of that file is closed. So a
        second reader of the state in this process could otherwise release the engine's locks.
        """
        self._complete_rows = complete_rows
        self._applied_in = applied_in
        self.__handover = Handover()
        self.__room = NeededRoom()
        # A node detects `SupportsDestroy` by the presence of `destroy_state`, so only an instance
        # whose engine can destroy its state gets that method.
        if (destroy := destroy_method(engine)) and not hasattr(self, "destroy_state"):
            vars(self)["destroy_state"] = partial(self._destroy, destroy)

    def start(self) -> None:
        """Open the engine, and check it if it does not notice damage itself."""
        with self.__handover.lock:
            if self._storage.is_open:
                return

        self._storage.failure = None
        incoming = self.__handover.take_incoming()
        if incoming is not None:
            # A read that began before the stop may still reach the old store.
            self._storage.renew_store()

        with self._storage.errors("open"):
            finish_emptying(Path(self.directory))
            files = self._open()
            try:
                if incoming is not None:
                    self.__fill(incoming)
                self._begin()
            except BaseException:
                self._storage.close_store()
                raise
        self.__files = files
        self._storage.is_open = True

    def _open(self) -> StateFiles | None:
        if isinstance(self._storage.store, StoredEngine):
            self.directory.mkdir(exist_ok=True)
        files = StateFiles(self.directory) if shared_reader_method(self.storage_engine) else None
        self._storage.open_store(self._complete_rows)
        return files

    def _begin(self) -> None:
        """Load what the subclass keeps in memory, and begin to allow reads.

        `start` calls this hook just after it has opened the engine. The subclass takes the store
        from its `Storage` here, because a snapshot that replaces the state brings a new one.
        """
        raise NotImplementedError

    def _end(self) -> None:
        """Let a subclass stop whatever still uses the engine, just before `stop` closes it."""

    def _read_state(self) -> None:
        """Read from the engine the bookkeeping that the machine keeps in memory."""
        raise NotImplementedError

    def stop(self) -> None:
        """Close the engine."""
        with self.__handover.lock:
            was_open = self._storage.is_open
            self._storage.is_open = False

        if was_open:
            self._end()
            try:
                with self._storage.errors("close"):
                    self._storage.close_store()
            finally:
                # Free-threaded Python may free the object late if another thread has created it.
                files, self.__files = self.__files, None
                if files is not None:
                    files.close()

    def flush(self) -> None:
        """Make everything applied durable."""
        self.last_applied()
        with self._storage.errors("flush"):
            self._storage.store.flush()

    async def reset(self) -> None:
        """Stop, destroy the state, empty the machine's directory, and start again.

        A kill may leave the old files beside the directory, as `.NAME.deleted`. The next reset
        deletes them, and so may you. If the directory cannot be renamed, a kill may leave some old
        files in it, which the next start deletes.
        """
        if self.__handover.incoming is None:
            await super().reset()
        else:
            # Skip the base classes that a subclass has mixed in after this class. Their `reset`
            # could delete the snapshot that is being installed, together with their own files.
            await BaseStateMachine.reset(self)

    def __erase__(self) -> None:
        """Erase the state for `BaseStateMachine.reset`, so that a kill leaves all of it or none."""
        with self._storage.errors("reset"):
            # If the directory is a copy, the data outside it belongs to the original.
            if (destroy := destroy_method(self)) and not is_copy(self.directory):
                self.__disown_rows()
                destroy()

            incoming = self.__handover.incoming
            empty_directory(self.directory, keep=incoming.directory if incoming else None)

    def __disown_rows(self) -> None:
        """Delete the row `STATE`, so that a half-destroyed state reports `LogId.ZERO`.

        Only an engine with `has_checksums` needs this. For any other engine, a start counts the
        rows, and so refuses a half-destroyed state.
        """
        engine = self.storage_engine
        if engine.has_checksums:
            with suppress(CorruptionError), self._storage.errors("reset"):
                engine.open()
                with closing(engine):
                    engine.write({STATE: None})

    def _destroy(self, destroy: Callable[[], None]) -> None:
        if self.is_running():
            raise DEngineError(f"{self.directory}: the state is in use; stop the machine first")
        with self._storage.errors("destroy the state"):
            destroy()

    # Snapshots

    async def generate_snapshot_data(self, new_snapshot_dir: Path, last_included: LogId) -> bytes:
        """Write all rows, in key order: equal states give identical bytes (SNAP-3)."""
        self.last_applied()
        with self._storage.errors("read"):
            # The view is opened before the first await, because the node may then apply a chunk.
            view = self._storage.store.view()

        def blocks() -> Iterator[bytes]:
            with self._storage.errors("write a snapshot"):
                for block in encoded_blocks(self._complete_rows(view)):
                    if not self._storage.is_open:
                        raise SnapshotError(f"{self.directory}: stopped; no snapshot was written")
                    yield block

        # `stop` waits until the view is closed, and may block the event loop meanwhile. So the
        # thread that writes the snapshot has to close the view.
        hashed = await write_snapshot(
            new_snapshot_dir, blocks(), release=view.close, room=self.__room
        )
        # The log will be purged up to this snapshot, so the state has to pass the whole background
        # check first.
        if isinstance(store := self._storage.store, StoredEngine):
            while self._storage.is_scrubbing:
                await asyncio.sleep(_SCRUB_POLL_S)
                if not self._storage.is_open:
                    raise SnapshotError(f"{self.directory}: stopped; no snapshot was written")
            store.require_sound()

        self._storage.hashed = hashed
        return hashed.checksum

    async def apply_snapshot_from_file(
        self, metadata: SnapshotMetadata, snapshot_path: Path
    ) -> None:
        """Replace the state by that of a snapshot, and flush it.

        A machine that has rows verifies the whole snapshot first, so a damaged one changes nothing.
        Reads raise `NotRunningError` while the rows are replaced, and a call that is cancelled by
        then replaces them before it ends. After a kill or a failure, the machine reports
        `LogId.ZERO` or its old state, or does not start. Like `reset`, the replacement deletes all
        files in the machine's directory, also those of a subclass. If a subclass's `start` or
        `stop` is async, it runs on the event loop, and a cancellation counts as a failure.

        Raises:
            SnapshotError: the snapshot is damaged, or does not match `metadata`.
        """

        def install() -> None:
            self._install(metadata, snapshot_path)
            # This runs in the thread, so that it still happens if the call is cancelled.
            self._read_state()

        replacement = Replacement(self, self._storage, self.__handover, self.__fill)
        with self._storage.errors("install a snapshot"):
            if replacement.is_needed():
                await replacement.run(metadata, snapshot_path)
            else:
                await asyncio.to_thread(install)

    def _install(self, metadata: SnapshotMetadata, directory: Path) -> None:
        """Write the rows of a snapshot into the empty engine of a running machine."""
        self.__fill(Snapshot(metadata, directory))

    def __fill(self, snapshot: Snapshot) -> None:
        # The store is looked up only once. An install that goes on after a cancellation must not
        # write into a store that has replaced this one.
        store = self._storage.store

        def write(rows: Mapping[bytes, bytes | None]) -> None:
            with self._storage.errors("install a snapshot", rows):
                store.write(rows)

        size_bytes = size_of_rows(snapshot.directory)
        with store.loading(size_bytes) if isinstance(store, StoredEngine) else nullcontext():
            self._pass_snapshot_rows(snapshot, write)

        # An engine may keep its last writes in memory. They include the row that marks the state as
        # complete, so without a flush, the start after a kill would install the snapshot again.
        store.flush()

    def _pass_snapshot_rows(self, snapshot: Snapshot, write: WriteRows) -> None:
        """Pass the rows of a snapshot to `write` in blocks, and the row `STATE` last."""
        install_rows(snapshot.directory, write, self._applied_in, snapshot.metadata.last_included)


def take_hashed(machine: object) -> Hashed | None:
    """Return the checksum and CRC of the snapshot that a machine has just written, and forget them.

    The node passes them on when it publishes the snapshot. The result is None if they were already
    taken, or if the machine is no `MachineOnEngine`.
    """
    if not isinstance(machine, MachineOnEngine):
        return None

    hashed = machine._storage.hashed
    machine._storage.hashed = None
    return hashed


def damage_in(machine: object) -> CorruptionError | None:
    """Return the damage that the background check has found, or a server's lost write, or None.

    The argument may be any state machine; one without a storage engine has no such check.
    """
    store = machine._storage.store if isinstance(machine, MachineOnEngine) else None
    return store.damage if isinstance(store, StoredEngine) else None
