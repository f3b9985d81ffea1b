"""`ApplicationStateMachine`: runs an object with `apply`, `get`, `len`, `dump` and `load`.

A snapshot is `records.cbor`, as in the first 0.1 preview: a CBOR sequence of
`[format, [term, index], time_ms]` and one byte string for each record.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from typing import Any

import attrs

from dengine_sm._base.codec import decode_any, encode
from dengine_sm._base.deprecation import removal
from dengine_sm._base.threads import in_thread
from dengine_sm._compat import application_files
from dengine_sm._compat import contract as old
from dengine_sm._compat.errors import (
    LogGapError,
    LogOrderError,
    SnapshotLabelError,
    StaleSnapshotError,
    StateMachinePoisonedError,
)
from dengine_sm._compat.journal import Journal
from dengine_sm.contract import (
    ApplyResult,
    BaseStateMachine,
    Entry,
    LogId,
    Outcome,
    SnapshotMetadata,
)
from dengine_sm.errors import (
    DEngineError,
    NotRunningError,
    SnapshotCorruptionError,
    SnapshotFormatError,
    StorageError,
    StorageFormatError,
)
from dengine_sm.files import DirectoryLock, make_directory, storage_errors
from dengine_sm.snapshots import checksum_of

RECORDS = "records.cbor"
_DUPLICATE: Any = old.Outcome.DUPLICATE


class _WriteFailedError(StateMachinePoisonedError, StorageError):
    """The error that every call raises after a write to the disk has failed.

    It has two base classes, so that code for the old and for the present contract can catch it.
    """


@attrs.define
class _State:
    application: Any
    last: LogId = LogId.ZERO
    time_ms: int = 0

    def apply(self, index: int, term: int, time_ms: int, data: bytes) -> ApplyResult:
        self.last, self.time_ms = LogId(term, index), max(self.time_ms, time_ms)
        if not data:
            return ApplyResult(index, Outcome.APPLIED)
        entry = Entry(index, term, self.time_ms, self.time_ms, data)
        outcome, value = self.application.apply(entry)
        if not isinstance(outcome, Outcome):
            raise TypeError(f"apply returned {outcome!r}, expected APPLIED or REJECTED")
        return ApplyResult(index, outcome, value)

    def dump(self, format: str) -> Iterator[bytes]:
        """Return the state as encoded items: a header, and then each record of the application.

        The application's `dump` is called at once, but the records are encoded only during the
        iteration.
        """
        header = [format, [self.last.term, self.last.index], self.time_ms]
        return map(encode, chain([header], map(bytes, self.application.dump())))


class ApplicationStateMachine(BaseStateMachine):
    """Keeps an application in memory, and a journal of it in `data_dir`.

    Args:
        application_factory: makes the application in its initial state.
        data_dir: created by `start`.
        format: names the records of `dump`, such as `ledger/1`.
        durability: `PER_APPLY` syncs the journal after every chunk.
        checkpoint_bytes: the journal is compacted when it has grown by this much, and doubled.
        file_system: must be None.
    """

    def __init__(
        self,
        application_factory: Callable[[], Any],
        data_dir: Path,
        *,
        format: str,
        durability: old.Durability = old.Durability.ON_FLUSH,
        checkpoint_bytes: int = 64 << 20,
        file_system: None = None,
    ) -> None:
        if durability is old.Durability.TRANSIENT:
            raise ValueError("durability: expected ON_FLUSH or PER_APPLY, observed TRANSIENT")
        if file_system is not None:
            raise TypeError(removal("file_system", "StateMachineTests injects disk faults"))
        super().__init__(Path(data_dir))
        self.snapshot_format = format
        self._factory = application_factory
        self._syncs_each = durability is old.Durability.PER_APPLY
        self._checkpoint_bytes = checkpoint_bytes
        self._journal = Journal(self.directory / "application.journal")
        self._directory_lock = DirectoryLock(self.directory)
        self._lock = threading.RLock()
        self._state: _State | DEngineError | None = None
        """The running state. It is None while the machine is stopped, and after a failed change it
        is the error that every call raises.
        """

    def start(self) -> None:
        """Lock the directory and replay the journal."""
        with self._lock:
            if self._state is not None:
                return
            with storage_errors(self.directory, "create"):
                make_directory(self.directory)
            self._directory_lock.acquire()
            try:
                self._open()
            except BaseException:
                self._state = None
                self._directory_lock.release()
                raise

    def _open(self) -> None:
        if self._journal.path.exists():
            checkpoint, *chunks = self._journal.recover()
            self._state = self._replay(checkpoint, chain.from_iterable(map(decode_any, chunks)))
        elif (self.directory / "application.manifest").exists():
            self._replace(
                self._replay(*application_files.read(self.directory, self.snapshot_format))
            )
        else:
            self._replace(_State(self._factory()))

    def _replay(self, checkpoint: bytes | None, rows: Iterable[Any]) -> _State:
        try:
            state = (
                self._load(checkpoint, self.directory) if checkpoint else _State(self._factory())
            )
        except SnapshotFormatError as exc:
            raise StorageFormatError(str(exc), **vars(exc)) from None
        with self._changing(state):
            for row in rows:
                state.apply(*row)
        return state

    def _load(self, records: bytes, path: Path) -> _State:
        application, expected = self._factory(), self.snapshot_format
        try:
            # These two bytes make a CBOR sequence an array.
            (format, last, time_ms), *rows = decode_any(b"\x9f" + records + b"\xff")
            if format == expected:
                application.load(iter(rows))
                return _State(application, LogId(*last), time_ms)
        except Exception as exc:
            raise SnapshotCorruptionError(f"{path}: does not load: {exc!r}", path=path) from exc
        text = f"{path}: has format {format!r}, expected {expected!r}"
        raise SnapshotFormatError(text, path=path, expected=expected, observed=format)

    def _replace(self, state: _State) -> None:
        with self._changing(state):
            self._journal.restart(b"".join(state.dump(self.snapshot_format)))
            self._state = state

    def stop(self) -> None:
        """Sync the journal and unlock the directory."""
        with self._lock:
            try:
                if isinstance(self._state, _State):
                    self._journal.sync()
            finally:
                self._state = self._newest_snapshot = None
                self._directory_lock.release()

    def is_running(self) -> bool:
        """Tell whether the machine is started."""
        return self._state is not None

    def _running(self) -> _State:
        if self._state is None:
            raise NotRunningError(f"the machine of format {self.snapshot_format!r} is stopped")
        if isinstance(self._state, DEngineError):
            raise self._state.with_traceback(None)
        return self._state

    @contextmanager
    def _changing(self, state: _State) -> Iterator[None]:
        """Hold the lock for a change; if the change fails, refuse every later call (APPLY-3)."""
        with self._lock:
            try:
                yield
            except BaseException as exc:
                text = f"entry {state.last}: {exc!r}; stop and start the machine"
                is_disk = isinstance(exc, StorageError)
                self._state = (_WriteFailedError if is_disk else StateMachinePoisonedError)(text)
                if is_disk or not isinstance(exc, Exception):
                    raise
                raise self._state from exc

    def last_applied(self) -> LogId:
        """Return the id of the last entry applied."""
        with self._lock:
            return self._running().last

    def get(self, key: bytes) -> Any:
        """Return the application's value for a key."""
        with self._lock:
            return self._running().application.get(key)

    def get_multi(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Read several keys at one point in time."""
        with self._lock:
            return [*map(self._running().application.get, keys)]

    def len(self) -> int:
        """Return the application's number of entries."""
        with self._lock:
            return int(self._running().application.len())

    def query(self, request: bytes) -> Any:
        """Pass a request to the application's `query`."""
        with self._lock:
            application = self._running().application
            if not hasattr(application, "query"):
                raise DEngineError(f"application {type(application).__name__} has no query method")
            return application.query(request)

    async def apply_chunk(self, chunk: Sequence[Entry]) -> Sequence[ApplyResult]:
        """Apply entries and add them to the journal; an entry applied before gets `DUPLICATE`."""
        journal = self._journal
        if journal.appended_bytes > max(self._checkpoint_bytes, journal.checkpoint_bytes):
            await in_thread(self._replace, self._running())
        entries = list(chunk)
        with self._lock:
            start = _first_new(entries, self._running().last)
            results = self._apply(entries[start:])
        if self._syncs_each:
            await self.flush_async()
        return [ApplyResult(entry.index, _DUPLICATE) for entry in entries[:start]] + results

    def _apply(self, entries: Sequence[Entry]) -> list[ApplyResult]:
        rows = [(one.index, one.term, one.time_ms, bytes(one.data)) for one in entries]
        with self._changing(state := self._running()):
            results = [state.apply(*row) for row in rows]
            self._journal.append(encode(rows))
        return results

    def update_last_applied(self, last_applied: LogId) -> None:
        """Advance the applied id past entries without a command."""
        with self._lock:
            if last_applied != (last := self._running().last):
                _check_order(last, last_applied)
                self._apply([Entry(last_applied.index, last_applied.term, 0, 0, b"")])

    def flush(self) -> None:
        """Make everything applied durable."""
        with self._lock, self._changing(self._running()):
            self._journal.sync()

    async def generate_snapshot_data(self, new_snapshot_dir: Path, last_included: LogId) -> bytes:
        """Write the application's records as a snapshot, in a worker thread."""
        with self._lock:
            state = self._running()
            if last_included != state.last:
                text = f"snapshot of {last_included}: expected last_applied, {state.last}"
                raise SnapshotLabelError(text, expected=state.last, observed=last_included)
            records = state.dump(self.snapshot_format)
        checksum = await in_thread(_write_snapshot, new_snapshot_dir, records)
        self._newest_snapshot = SnapshotMetadata(last_included, checksum, self.snapshot_format)
        return checksum

    async def apply_snapshot_from_file(
        self, metadata: SnapshotMetadata, snapshot_path: Path
    ) -> None:
        """Replace the state by that of a snapshot."""
        last, included = self.last_applied(), metadata.last_included
        if included < last:
            text = f"{snapshot_path}: ends at {included}, before last_applied {last}"
            raise StaleSnapshotError(text, path=snapshot_path, expected=last, observed=included)
        await in_thread(self._install, metadata, snapshot_path)

    def _install(self, metadata: SnapshotMetadata, path: Path) -> None:
        # Without a node, nobody has verified the snapshot.
        if checksum_of(path) != metadata.checksum:
            raise SnapshotCorruptionError(f"{path}: its checksum does not match", path=path)
        if not (path / RECORDS).is_file():
            raise SnapshotFormatError(f"{path}: has no {RECORDS}", path=path)
        with storage_errors(path, "read the snapshot"):
            state = self._load((path / RECORDS).read_bytes(), path)
        state.last = metadata.last_included
        self._replace(state)
        self._newest_snapshot = metadata

    async def reset(self) -> None:
        """Return to the initial state; only the journal is replaced."""
        self._running()
        await in_thread(self._replace, _State(self._factory()))
        self._newest_snapshot = None


def _write_snapshot(directory: Path, records: Iterator[bytes]) -> bytes:
    with storage_errors(directory, "write the snapshot"), (directory / RECORDS).open("xb") as file:
        file.writelines(records)
    return checksum_of(directory)


def _first_new(entries: Sequence[Entry], last: LogId) -> int:
    """Return the position of the first entry after `last`; refuse gaps and falling terms."""
    start = next((at for at, one in enumerate(entries) if one.index > last.index), len(entries))
    for entry in entries[start:]:
        if entry.index != last.index + 1:
            text = f"entry {entry.index} does not follow {last}; nothing was applied"
            raise LogGapError(text, expected_index=last.index + 1, observed_index=entry.index)
        following = LogId(entry.term, entry.index)
        _check_order(last, following)
        last = following
    return start


def _check_order(last: LogId, following: LogId) -> None:
    if following.index <= last.index or following.term < last.term:
        text = f"{following} cannot follow {last}; nothing was applied"
        raise LogOrderError(text, last_applied=last, observed=following)
