"""A copy of an application's state in this process, from a snapshot and the log after it.

This read cache reads the files of a directory, whichever backend stores the state there, and
changes no file. On a shared log, it reads what the primary worker sends.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Coroutine, Iterable, Mapping
from concurrent.futures import Future
from contextlib import closing, nullcontext
from pathlib import Path
from typing import Any, TypeAlias, cast

from dengine_sm._base.concurrency.greenlets import separate_loops
from dengine_sm._base.concurrency.nested_queries import NESTED, BlockedError, holding
from dengine_sm._base.concurrency.threads import start_in_empty_context
from dengine_sm._base.system.scratch import scratch_directory
from dengine_sm._base.system.signals import raise_interruption
from dengine_sm._connect.application.errors import TooLargeError
from dengine_sm._connect.application.follower_view import LogTail
from dengine_sm._connect.application.key_rows import KeyRows
from dengine_sm._connect.application.primary_link import PrimaryLink, PrimaryTail
from dengine_sm._connect.target import Directory
from dengine_sm._tools.history import source as past
from dengine_sm._tools.history.open import open_source
from dengine_sm._tools.history.replay import replay
from dengine_sm._tools.history.tail import tail_of
from dengine_sm.application import Application, Machine
from dengine_sm.application._runtime.state import ApplicationState
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import ConfigError, SnapshotError, StorageError
from dengine_sm.files import storage_errors
from dengine_sm.log.contract import PurgedError
from dengine_sm.node._state.data_directory import DataDirectory, is_only_restored
from dengine_sm.node._state.formats import stored_formats
from dengine_sm.plugins._locations.parsing import parse
from dengine_sm.snapshots import PublishedSnapshot
from dengine_sm.storage._memory import MemoryEngine, clear_rows, estimated_bytes
from dengine_sm.storage._snapshot_file import has_rows, read_rows

_LOADS = 3
"""How often a load is tried, because the node may delete a snapshot or purge the log meanwhile."""
_RACES = (PurgedError, SnapshotError, StorageError)
_MEASURED_SHARE = 0.25
"""A snapshot whose size is below this fraction of the read cache's limit is assumed to fit. A
larger one is read once before it is loaded, to estimate the memory that its rows need.
"""

_Loaded: TypeAlias = tuple[Application, LogTail | None]

logger = logging.getLogger("dengine_sm.connect")


class _LimitedEngine(MemoryEngine):
    """The engine of a read cache, which raises `TooLargeError` when it exceeds its size limit.

    With a finite limit, it stores no idempotency keys, so that they take none of its memory.
    """

    def __init__(self, directory: Path, max_bytes: float) -> None:
        super().__init__(directory)
        self._max_bytes = max_bytes
        self._keys = KeyRows()

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        super().write(rows if self._max_bytes == math.inf else self._keys.omitted_from(rows))
        if self.size_bytes > self._max_bytes:
            raise TooLargeError(f"the state has more than {self._max_bytes} bytes")

    def close(self) -> None:
        clear_rows(self)
        super().close()


def require_readable(application: Application, path: Path, format: str = "") -> None:
    """Raise `ConfigError` if `path` has data in a format that the application cannot read.

    If `format` is given, the application must be able to read that format too.
    """
    names = [*stored_formats(path).values()] if path.is_dir() else []
    for name in (*names, format):
        if name and not application.reads(name):
            expected = application.snapshot_format
            raise ConfigError(f"{path}: has the format {name!r}, expected {expected!r}")


def _require_room(snapshot: PublishedSnapshot, max_bytes: float) -> None:
    """Raise `TooLargeError` if a snapshot's rows would exceed `max_bytes`, before they are loaded.

    The rows are measured, because the file's size includes the idempotency keys, which a read cache
    omits.
    """
    path = snapshot.directory
    keys = KeyRows()
    size_bytes = 0
    if snapshot.size_bytes > max_bytes * _MEASURED_SHARE and has_rows(path):
        with storage_errors(path, "read"):
            for block in read_rows(path):
                size_bytes += estimated_bytes(keys.values_beside(*block))
                if size_bytes > max_bytes:
                    raise TooLargeError(f"the snapshot has more than {max_bytes} bytes")


def replayed(
    machine: type[Machine],
    path: Path,
    snapshot: PublishedSnapshot | None = None,
    blocks: Iterable[EntryBlock] = (),
    max_bytes: float = math.inf,
    format: str = "",
) -> Application:
    """Return a new application in memory that has loaded `snapshot` and applied `blocks`."""
    engine = _LimitedEngine(path, max_bytes)
    application = Application(machine, path, engine)
    require_readable(application, path, snapshot.metadata.format if snapshot else format)
    if snapshot is not None:
        _require_room(snapshot, max_bytes)

    application.state.is_private = True
    application.start()
    try:
        replay(application, snapshot, blocks)
    except TooLargeError:
        engine.close()  # free the rows now, since a reference cycle would keep them for long
        raise

    return application


def drop_rows(state: object) -> None:
    """Free the rows of a state that `replayed` has made, and that nothing will read again.

    The state is part of reference cycles. The garbage collector is not aware of its size, and would
    let several copies pile up in a process. A state that `replayed` has not made is left as it is.
    """
    if isinstance(state, ApplicationState) and isinstance(state.store, _LimitedEngine):
        state.store.close()


class ReadCache:
    """A copy of the state in memory, which is loaded at its first use and then follows the log.

    Any thread may use it.

    Args:
        machine: this process's class.
        path: a data directory, in use or not, or a backup.
        max_bytes: the most memory that the state may take.
    """

    def __init__(self, machine: type[Machine], path: Path, max_bytes: float = math.inf) -> None:
        self._machine = machine
        self._path = path
        self._max_bytes = max_bytes
        self._lock = threading.RLock()
        self._loaded: _Loaded | None = None
        self._loading: Future[_Loaded] | None = None
        self.size_bytes = 0
        """The memory that the state took when `current` last returned it."""

    def current(self) -> ApplicationState:
        """Return the state, with every entry that was synced before this call.

        Raises:
            TooLargeError, StorageError, SnapshotError, ConfigError: the state cannot be loaded.
        """
        attempts = _LOADS
        with holding(self._lock):
            while True:
                try:
                    loaded = self._loaded or self._wait_for_load()
                    application, tail = loaded
                    if tail is not None and tail.has_news():
                        self._loaded = None  # an interrupt may leave the state half updated
                        for block in tail.read():
                            _finish(application.apply_chunk(block))

                    self._loaded = loaded
                    self.size_bytes = cast("MemoryEngine", application.state.store).size_bytes
                    return application.state
                except _RACES as exc:
                    raise_interruption(exc)
                    attempts -= 1
                    if not attempts:
                        if isinstance(exc, PurgedError):
                            raise StorageError(f"{self._path}: {exc}", path=self._path) from None
                        raise

    def _wait_for_load(self) -> _Loaded:
        """Load the state in a thread, and wait for the result.

        If the caller is interrupted, as by a timeout, the thread goes on, and the next query waits
        for the same load.
        """
        if (nested := NESTED.get()) and nested.can_forward:
            raise BlockedError  # the interrupted query is loading or updating the state

        if (loading := self._loading) is None:
            loading = Future()
            separate_loops()
            thread = threading.Thread(
                target=self._load_into, args=[loading], name="dengine_sm replica", daemon=True
            )
            start_in_empty_context(thread)
            self._loading = loading

        try:
            loading.exception(nested.wait_s() if nested else None)
        except TimeoutError as exc:
            if nested is None:  # a signal handler has raised it
                raise
            raise BlockedError from exc

        self._loading = None
        return loading.result()

    def _load_into(self, loading: Future[_Loaded]) -> None:
        try:
            loading.set_result(self._load())
        except Exception as exc:
            loading.set_exception(exc)

    def _load(self) -> _Loaded:
        path = self._path
        DataDirectory(path).refuse_moved()
        with scratch_directory() as scratch, open_source(parse(path), scratch) as source:
            start, snapshot = past.sound_start(source, source.starts())
            tail = tail_of(path, start) if path.is_dir() else None
            # The generator is closed explicitly. Otherwise an error's traceback would keep it
            # alive, and with it an open file of the log.
            with closing(tail.read()) if tail else nullcontext(()) as blocks:
                application = replayed(self._machine, path, snapshot, blocks, self._max_bytes)
            application.state.is_past = tail is None or is_only_restored(path)
            return application, tail


class FedReadCache(ReadCache):
    """A read cache that gets its rows and entries from the primary worker's feed socket.

    Its state is at least as new as `PrimaryLink.position`.
    """

    def __init__(
        self, machine: type[Machine], path: Path, max_bytes: float, link: PrimaryLink
    ) -> None:
        super().__init__(machine, path, max_bytes)
        self._link = link

    def current(self) -> ApplicationState:
        """Return the state; load it again if it is ahead of the node's state, or has diverged."""
        with holding(self._lock):
            state = super().current()
            progress = state.progress
            index, base = self._link.position
            # After a shared log was restored, the same index may stand for another entry.
            if progress.index > index or (progress.index == index and progress.base != base):
                self._loaded = None
                return super().current()
            return state

    def _load(self) -> _Loaded:
        application = replayed(self._machine, self._path, max_bytes=self._max_bytes)
        state = application.state
        for rows in self._link.rows(self._max_bytes):
            state.store.write(rows)
        state.reload()
        # Reading the tail also updates the link's `position`, which may be older than these rows.
        tail = PrimaryTail(self._link, state.progress.index)
        replay(application, None, tail.read())
        return application, tail


class PastReadCache(ReadCache):
    """A read cache with a fixed, past state, which does not follow the log.

    The state is the one at a given point in time, or the newest that a continuous backup had when
    the cache was loaded.
    """

    def __init__(self, machine: type[Machine], directory: Directory) -> None:
        super().__init__(machine, directory.path)
        self._directory = directory

    def _load(self) -> _Loaded:
        from dengine_sm.node._backup.reader import despite_expiry

        return despite_expiry(self._replay)

    def _replay(self) -> _Loaded:
        path = self._path
        at = self._directory.at
        config = self._directory.config
        where = self._directory.read_backup or config
        with scratch_directory() as scratch, open_source(where, scratch) as source:
            log_range = past.range_of(source, None, at)
            position = log_range.last.shown(at.zone if at else None)
            logger.info("%s: %s is %s", path, at or "the end of the backup", position)
            if log_range.warning:
                logger.warning("%s: at %s, %s", path, at, log_range.warning)
            blocks = log_range.blocks()
            application = replayed(
                self._machine, path, log_range.snapshot, blocks, format=log_range.format
            )
            application.state.is_past = True
            return application, None


def _finish(work: Coroutine[Any, Any, Any]) -> None:
    """Run a coroutine that never waits, without an event loop.

    `asyncio.run` cannot be used, because the calling thread may have a running event loop.
    """
    try:
        work.send(None)
    except StopIteration:
        return
    raise AssertionError("an application has waited while applying")
