"""The history on the servers of a shared log, read without joining the cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

from dengine_sm._admin.backup import unopened_log
from dengine_sm._base.clock import LogClock, SystemClock
from dengine_sm._base.signatures import offered
from dengine_sm._history.source import NoHistoryError, Source, source_at
from dengine_sm.config import NodeConfig
from dengine_sm.contract import LogId
from dengine_sm.entries import EntryBlock
from dengine_sm.errors import ConfigError, SnapshotError
from dengine_sm.log._local_metadata import LocalMetadata
from dengine_sm.log._optional import SupportsLogStore
from dengine_sm.log._records import Position, RecordDecoder
from dengine_sm.log._retry import RetryPolicy
from dengine_sm.log._snapshot_manifest import SnapshotManifest
from dengine_sm.log.contract import Committed, PurgedError
from dengine_sm.log.store import LogStore, Place
from dengine_sm.node._formats import stored_formats
from dengine_sm.snapshots import PublishedSnapshot, SnapshotStore

_TIMEOUT_S = 30.0


@contextmanager
def configured_source(config: NodeConfig, scratch: Path) -> Iterator[Source]:
    """Yield the history of a node, whichever log it has; not in a running event loop."""
    directory = config.node.data_dir
    log, _ = unopened_log(config, directory / "log")
    if not log.is_shared:
        yield source_at(directory, scratch)
        return
    shared = offered(log, SupportsLogStore)
    if shared is None or not shared.has_log_store:
        raise NoHistoryError(f"the log {config.log.engine!r} is no SharedLog, so it has no history")
    with closing(asyncio.new_event_loop()) as loop:
        try:
            yield _OnServers(shared.store, directory, scratch, loop)
        finally:
            loop.run_until_complete(shared.store.close())
            loop.run_until_complete(loop.shutdown_asyncgens())
            loop.run_until_complete(loop.shutdown_default_executor())


class _OnServers:
    def __init__(
        self, store: LogStore, directory: Path, scratch: Path, loop: asyncio.AbstractEventLoop
    ) -> None:
        self._store, self._run = store, loop.run_until_complete
        self._retry = RetryPolicy(_TIMEOUT_S)
        self._manifest, self._fetched = SnapshotManifest(store, self._retry), scratch / "fetched"
        # Without an identity, a store would make a log that is missing.
        if not (identity := LocalMetadata(directory / "log").identity):
            raise ConfigError(f"{directory}: expected the data directory of a node of the cluster")
        self.format = stored_formats(directory).get(directory / "STATE", "")
        self._term = self._run(store.open(identity)).created_s
        self._published = {
            one.metadata.last_included: one for one in self._run(self._manifest.published())
        }
        self._positions = {LogId.ZERO: Position()}
        for start, one in sorted(self._published.items()):
            self._positions[start] = one.position
        if any(one.origin.term != self._term for one in self._published.values()):  # seeded
            del self._positions[LogId.ZERO]
        tail = self._retry.call("find the end of the log", partial(store.tail, Place()))
        self._tail: int = self._run(tail)

    def starts(self) -> list[LogId]:
        starts = [*self._positions]
        while starts:
            try:
                next(self.blocks(starts[0]), None)
                break
            except PurgedError:
                del starts[0]
        return starts

    def time_at(self, start: LogId) -> int:
        return self._positions[start].time_ms or next(
            (block.times[0][0] for block in self.blocks(start)), 0
        )

    def snapshot(self, start: LogId) -> PublishedSnapshot | None:
        if (published := self._published.get(start)) is None:
            return None
        store = SnapshotStore(self._fetched)
        store.open()
        directory = store.new_directory("fetched")
        try:
            self._run(self._manifest.fetch(published, directory))
        except PurgedError as exc:
            raise SnapshotError(f"the snapshot at {start} was deleted meanwhile") from exc
        return store.publish(directory, published.metadata)

    def blocks(self, start: LogId) -> Iterator[EntryBlock]:
        position, clock = self._positions[start], LogClock(SystemClock())
        counting = RecordDecoder(position, position.index + 1, self._term, "", clock, {})
        place = Place(position.sequence)
        while place.position < self._tail:
            read = self._retry.call("read the log", partial(self._store.read, place))
            if records := self._run(read):
                place = Place(*records[-1][:2])
                yield from (one.entries for one in counting.read(records) if type(one) is Committed)
