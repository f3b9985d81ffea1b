"""A copy of an application's state in this process, from a snapshot and the log after it.

It reads the files of a directory, whichever backend stores the state there, and changes none.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Coroutine, Iterable, Mapping
from concurrent.futures import Future
from pathlib import Path
from typing import Any

from dengine_sm._base.greenlets import separate_loops
from dengine_sm._base.points_in_time import Moment
from dengine_sm._base.signals import raise_interruption
from dengine_sm._history import source as past
from dengine_sm._history.replay import replay
from dengine_sm._history.shared_log import configured_source
from dengine_sm.application import Application, Machine
from dengine_sm.application._internal import ReadableState
from dengine_sm.config import NodeConfig
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import ConfigError, DEngineError, SnapshotError, StorageError
from dengine_sm.log._embedded import Tail
from dengine_sm.log.contract import PurgedError
from dengine_sm.node._formats import stored_formats
from dengine_sm.node._scratch import scratch_directory
from dengine_sm.snapshots import PublishedSnapshot
from dengine_sm.storage._memory import MemoryEngine

_LOADS = 3
"""A host may delete a snapshot or purge the log while they are read."""
_RACES = (PurgedError, SnapshotError, StorageError)

logger = logging.getLogger("dengine_sm.connect")


class TooLargeError(DEngineError):
    """The state needs more memory than a replica may take."""


class _LimitedEngine(MemoryEngine):
    def __init__(self, directory: Path, max_bytes: float) -> None:
        super().__init__(directory)
        self._max_bytes = max_bytes

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        super().write(rows)
        if self.size_bytes > self._max_bytes:
            raise TooLargeError(f"the state has more than {self._max_bytes} bytes")


class Replica:
    """Loads the state at its first use, and then follows the log. Any thread may use it.

    Args:
        machine: the class.
        path: a data directory, in use or not, or a backup.
        max_bytes: the most memory that the state may take.
        has_node: see `Tail`.
    """

    def __init__(
        self,
        machine: type[Machine],
        path: Path,
        max_bytes: float = math.inf,
        has_node: bool = False,
    ) -> None:
        self._machine, self._path, self._max_bytes = machine, path, max_bytes
        self._has_node = has_node
        self._lock = threading.RLock()
        self._loaded: tuple[Application, Tail | None] | None = None
        self._loading: Future[tuple[Application, Tail | None]] | None = None

    def current(self) -> ReadableState:
        """Return the state, with every entry that was synced before this call.

        Raises:
            TooLargeError, StorageError, SnapshotError, ConfigError: it cannot be loaded.
        """
        attempts = _LOADS
        with self._lock:
            while True:
                try:
                    application, tail = loaded = self._loaded or self._wait_for_load()
                    if tail is not None and tail.has_news():
                        self._loaded = None  # an interrupt may leave it half written
                        for block in tail.read():
                            _finish(application.apply_chunk(block))
                    self._loaded = loaded
                    return application.state
                except _RACES as exc:
                    raise_interruption(exc)
                    if not (attempts := attempts - 1):
                        if isinstance(exc, PurgedError):
                            raise StorageError(f"{self._path}: {exc}", path=self._path) from None
                        raise

    def _wait_for_load(self) -> tuple[Application, Tail | None]:
        """Load in a thread, which goes on if the caller is interrupted, as by a timeout."""
        if (loading := self._loading) is None:
            loading = Future()
            separate_loops()
            threading.Thread(
                target=self._load_into, args=[loading], name="dengine_sm replica", daemon=True
            ).start()
            self._loading = loading
        loading.exception()
        self._loading = None
        return loading.result()

    def _load_into(self, loading: Future[tuple[Application, Tail | None]]) -> None:
        try:
            loading.set_result(self._load())
        except Exception as exc:
            loading.set_exception(exc)

    def _load(self) -> tuple[Application, Tail | None]:
        path = self._path
        with scratch_directory() as scratch:
            source = past.source_at(path, scratch)
            start, snapshot = past.sound_start(source, source.starts())
            tail = Tail(path / "log", start, has_node=self._has_node) if path.is_dir() else None
            return self._replayed(snapshot, tail.read() if tail else ()), tail

    def _replayed(
        self, snapshot: PublishedSnapshot | None, blocks: Iterable[EntryBlock]
    ) -> Application:
        path = self._path
        application = Application(self._machine, path, _LimitedEngine(path, self._max_bytes))
        names = [*stored_formats(path).values()] if path.is_dir() else []
        for name in (*names, snapshot.metadata.format if snapshot else ""):
            if name and not application.reads(name):
                expected = application.snapshot_format
                raise ConfigError(f"{path}: has the format {name!r}, expected {expected!r}")
        if snapshot and snapshot.size_bytes > self._max_bytes:
            raise TooLargeError(f"the snapshot has {snapshot.size_bytes} bytes")
        application.state.is_private = True
        application.start()
        replay(application, snapshot, blocks)
        return application


class PastReplica(Replica):
    """A replica that stays at a point in time in a directory, a backup or a shared log."""

    def __init__(self, machine: type[Machine], config: NodeConfig, at: Moment) -> None:
        super().__init__(machine, config.node.data_dir)
        self._config, self._at = config, at

    def _load(self) -> tuple[Application, Tail | None]:
        with scratch_directory() as scratch, configured_source(self._config, scratch) as source:
            log_range = past.range_of(source, None, self._at)
            logger.info("%s: %s is %s", self._path, self._at, log_range.last.shown(self._at.zone))
            if log_range.warning:
                logger.warning("%s: at %s, %s", self._path, self._at, log_range.warning)
            return self._replayed(log_range.snapshot, log_range.blocks()), None


def _finish(work: Coroutine[Any, Any, Any]) -> None:
    """Run a coroutine that never waits. The calling thread may have a running event loop."""
    try:
        work.send(None)
    except StopIteration:
        return
    raise AssertionError("an application has waited while applying")
