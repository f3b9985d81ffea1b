"""What the state machines on an engine share: opening, failing, closing and snapshots."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NoReturn, TypeAlias

from dengine_sm._base.codec import encode
from dengine_sm._base.library_errors import is_error
from dengine_sm._base.shortage import is_shortage
from dengine_sm.contract import BaseStateMachine, LogId, SnapshotMetadata, destroy_method
from dengine_sm.errors import CorruptionError, DEngineError, SnapshotError, StorageError
from dengine_sm.snapshots import write_blocks
from dengine_sm.storage._descriptors import StateFiles
from dengine_sm.storage._memory import MemoryEngine
from dengine_sm.storage._rows import SNAPSHOT_FILE, blocks_of, install_rows
from dengine_sm.storage._seal_and_scrub import CompleteRows
from dengine_sm.storage._store import StoredEngine, engine_errors, refuse
from dengine_sm.storage.engine import Engine, shared_reader_method

Blame: TypeAlias = Callable[[Mapping[bytes, Any]], DEngineError | None]
AppliedIn: TypeAlias = Callable[[bytes | None], LogId]
"""A function that returns the last applied log id from the row `STATE`, or raises ValueError."""

_SCRUB_POLL_S = 0.05


class Storage:
    """Holds the engine of a state machine, whether it is open, and the error of a failed write.

    Args:
        directory: the machine's private directory.
        engine: the storage engine, which is not open yet.
        blame: gets the rows of a failed write, and returns an error if they caused the failure, as
            a key does that is too long for the engine.
    """

    def __init__(self, directory: Path, engine: Engine, blame: Blame = lambda rows: None) -> None:
        self.directory, self.engine, self._blame = directory, engine, blame
        self.store: Any = engine if isinstance(engine, MemoryEngine) else StoredEngine(engine)
        self.is_open = False
        self.failure: BaseException | None = None

    @contextmanager
    def errors(self, action: str, rows: Mapping[bytes, Any] = {}) -> Iterator[None]:
        """Translate the engine's exceptions in the block into this package's errors.

        `rows` are the rows that the block writes; `blame` may find the cause of a failure in them.
        """
        with engine_errors(self.directory, action):
            try:
                yield
            except BaseException as exc:
                is_of_engine = is_error(exc) and not isinstance(exc, DEngineError)
                if is_of_engine and not is_shortage(exc) and (error := self._blame(rows)):
                    raise error from exc
                raise

    def fail(self, cause: BaseException, rows: Mapping[bytes, Any]) -> NoReturn:
        """Raise the error of a failed write, and refuse all chunks until the next start.

        Applying cannot go on, because the engine may or may not have stored the rows.
        """
        self.failure = cause
        with self.errors("apply", rows):
            raise cause

    def require_sound(self) -> None:
        """Refuse a chunk while stopped, or after a write that failed (APPLY-3)."""
        if self.failure is not None:
            raise StorageError(f"stopped by an earlier failure: {self.failure}") from self.failure
        if not self.is_open:
            refuse()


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
        self._files: StateFiles | None = None
        """Keeps this process from closing any descriptor of the engine's files while the engine is
        open.

        POSIX releases a process's locks on a file when any descriptor of that file is closed. So a
        second reader of the state in this process could otherwise release the engine's locks.
        """
        self._complete_rows, self._applied_in = complete_rows, applied_in
        # A node detects `SupportsDestroy` by the presence of `destroy_state`, so only an instance
        # whose engine can destroy its state gets that method.
        if (destroy := destroy_method(engine)) and not hasattr(self, "destroy_state"):
            vars(self)["destroy_state"] = lambda: self._destroy(destroy)

    def start(self) -> None:
        """Open the engine, and check it if it does not notice damage itself."""
        if self._storage.is_open:
            return
        self._storage.failure = None
        with self._storage.errors("open"):
            files = self._open()
            try:
                self._begin()
            except BaseException:
                self._storage.store.close()
                raise
        self._files, self._storage.is_open = files, True

    def _open(self) -> StateFiles | None:
        if isinstance(self._storage.store, StoredEngine):
            self.directory.mkdir(exist_ok=True)
        files = StateFiles(self.directory) if shared_reader_method(self.storage_engine) else None
        if self.storage_engine.has_checksums:
            self._storage.store.open()
        else:
            self._storage.store.open_checked(self.directory, self._complete_rows)
        return files

    def _begin(self) -> None:
        """Load what the subclass keeps in memory, and begin to allow reads.

        `start` calls this hook just after it has opened the engine.
        """
        raise NotImplementedError

    def _end(self) -> None:
        """Let a subclass stop whatever still uses the engine, just before `stop` closes it."""

    def _read_state(self) -> None:
        """Read from the engine the bookkeeping that the machine keeps in memory."""
        raise NotImplementedError

    def stop(self) -> None:
        """Close the engine."""
        if self._storage.is_open:
            self._storage.is_open = False
            self._end()
            try:
                with self._storage.errors("close"):
                    self._storage.store.close()
            finally:
                self._files = None

    def flush(self) -> None:
        """Make everything applied durable."""
        self.last_applied()
        with self._storage.errors("flush"):
            self._storage.store.flush()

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
                for block in blocks_of(self._complete_rows(view)):
                    if not self._storage.is_open:
                        raise SnapshotError(f"{self.directory}: stopped; no snapshot was written")
                    yield encode(block)

        # `stop` waits until the view is closed, and may block the event loop meanwhile. So the
        # thread that writes the snapshot has to close the view.
        path = new_snapshot_dir / SNAPSHOT_FILE
        checksum = await write_blocks(path, blocks(), release=view.close)
        # The log will be purged up to this snapshot, so the state has to pass the whole background
        # check first.
        if isinstance(store := self._storage.store, StoredEngine):
            while store.is_scrubbing:
                await asyncio.sleep(_SCRUB_POLL_S)
                if not self._storage.is_open:
                    raise SnapshotError(f"{self.directory}: stopped; no snapshot was written")
            store.require_sound()
        return checksum

    async def apply_snapshot_from_file(
        self, metadata: SnapshotMetadata, snapshot_path: Path
    ) -> None:
        """Write the rows of a snapshot into the empty engine, and flush them."""
        self.last_applied()
        with self._storage.errors("install a snapshot"):
            await asyncio.to_thread(self._install, metadata, snapshot_path)
            self._read_state()

    def _install(self, metadata: SnapshotMetadata, directory: Path) -> None:
        def write(rows: Mapping[bytes, bytes | None]) -> None:
            with self._storage.errors("install a snapshot", rows):
                self._storage.store.write(rows)

        install_rows(directory / SNAPSHOT_FILE, write, self._applied_in, metadata.last_included)
        # An engine may keep its last writes in memory. They include the row that marks the state as
        # complete, so without a flush, the start after a kill would install the snapshot again.
        self._storage.store.flush()


def damage_in(machine: object) -> CorruptionError | None:
    """Return the damage that the background check has found in a machine's rows, or None.

    The argument may be any state machine; one without a storage engine has no such check.
    """
    store = machine._storage.store if isinstance(machine, MachineOnEngine) else None
    return store.damage if isinstance(store, StoredEngine) else None
