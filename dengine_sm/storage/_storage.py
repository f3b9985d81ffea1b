"""What a built-in machine knows of its engine: its store, whether it is open, and its failure.

The *store* is the object through which the machine reads and writes rows. An engine in memory is
its own store, and any other engine is wrapped in a `StoredEngine`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NoReturn, TypeAlias, TypeVar, TypeVarTuple

from dengine_sm._base.reporting.library_errors import is_error
from dengine_sm._base.system.shortage import is_shortage
from dengine_sm.contract import destroy_method
from dengine_sm.errors import DEngineError, StorageError
from dengine_sm.snapshots._crc import Hashed
from dengine_sm.storage._memory import MemoryEngine
from dengine_sm.storage._seal_and_scrub import CompleteRows, SealAndScrub
from dengine_sm.storage._server_store import ServerStore
from dengine_sm.storage._store import StoredEngine, engine_errors, refuse
from dengine_sm.storage.engine import Engine

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")

Store: TypeAlias = StoredEngine | MemoryEngine
Blame: TypeAlias = Callable[[Mapping[bytes, Any]], DEngineError | None]


class Storage:
    """Holds the engine of a state machine, whether it is open, and the error of a failed write.

    Args:
        directory: the machine's private directory.
        engine: the storage engine, which is not open yet.
        blame: gets the rows of a failed write, and returns an error if they caused the failure, for
            example with a key that is too long for the engine.
    """

    def __init__(self, directory: Path, engine: Engine, blame: Blame = lambda rows: None) -> None:
        self.directory = directory
        self.engine = engine
        self.blame = blame
        self.store = self._new_store()
        self._checks: SealAndScrub | None = None
        """Checks the open store for lost rows; None if its engine notices damage itself."""

        self.is_open = False
        self.failure: BaseException | None = None
        self.hashed: Hashed | None = None
        """The checksum and CRC of the snapshot that was just written, for `take_hashed`."""

    def renew_store(self) -> None:
        """Put the closed engine into a new store; the previous store refuses reads for good."""
        self.store = self._new_store()

    def _new_store(self) -> Store:
        if isinstance(self.engine, MemoryEngine):
            return self.engine
        if destroy_method(self.engine):
            return ServerStore(self.directory, self.engine)
        return StoredEngine(self.engine)

    def open_store(self, complete_rows: CompleteRows) -> None:
        """Open the store, and check its rows unless the engine notices damage itself."""
        if self.engine.has_checksums or isinstance(self.store, MemoryEngine):
            self.store.open()
            return

        checks = SealAndScrub(self.directory, self.store, complete_rows)
        checks.open()
        self._checks = checks

    def close_store(self) -> None:
        """Close the store, once the reads that are under way have ended."""
        if self._checks is None:
            self.store.close()
            return

        try:
            self._checks.close()
        finally:
            self._checks = None

    @property
    def is_scrubbing(self) -> bool:
        """Whether a check in the background may still find damage."""
        checks = self._checks
        return checks is not None and checks.is_scrubbing

    def run_confirmed(self, work: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
        """Call `work`, and then check that the engine's server has not shown it outdated rows.

        If the server has lost a write, this raises `CorruptionError`. An engine without a server
        cannot lose writes that way, and needs no check.
        """
        if not isinstance(self.store, ServerStore):
            return work(*arguments)
        with self.store.confirmed_at_end():
            return work(*arguments)

    def run_before_write(self, work: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
        """Call `work`, and leave it to the next write to check that its reads were up to date.

        Each write checks that the engine's server has lost no earlier write, so this saves the
        round trip of `run_confirmed`. The caller must not pass on any result of `work` before that
        write.
        """
        if not isinstance(self.store, ServerStore):
            return work(*arguments)
        with self.store.confirmed_later():
            return work(*arguments)

    @contextmanager
    def errors(self, action: str, rows: Mapping[bytes, Any] = {}) -> Iterator[None]:
        """Translate the engine's exceptions in the block into this package's errors.

        `rows` are the rows that the block writes; `blame` may find the cause of a failure in them.
        """
        with engine_errors(self.directory, action):
            try:
                yield
            except BaseException as exc:
                is_engine_error = is_error(exc) and not isinstance(exc, DEngineError)
                if is_engine_error and not is_shortage(exc) and (error := self.blame(rows)):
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
        """Raise an error if the machine is stopped, or if an earlier write has failed (APPLY-3)."""
        if self.failure is not None:
            raise StorageError(f"stopped by an earlier failure: {self.failure}") from self.failure
        if not self.is_open:
            refuse()
