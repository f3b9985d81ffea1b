"""Replays a snapshot and the log after it, outside a node. No task or timer runs."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Protocol

from dengine_sm._base.concurrency.loop_thread import run_in_new_loop
from dengine_sm._tools.history.source import LogRange
from dengine_sm.contract import Entry, SnapshotMetadata
from dengine_sm.entries import EntryBlock
from dengine_sm.plugins._loader.load import backend_source
from dengine_sm.plugins._loader.source import snapshot_into
from dengine_sm.snapshots import PublishedSnapshot, SnapshotStore

Report = Callable[[int], object]
"""A progress callback, which gets the size in bytes of each part that was read."""


class Target(Protocol):
    """The part of a `StateMachine` that a replay calls."""

    async def apply_snapshot_from_file(self, metadata: SnapshotMetadata, path: Path, /) -> None:
        """Load the snapshot in the directory `path` into the empty state."""

    async def apply_chunk(self, chunk: Sequence[Entry], /) -> object:
        """Apply the next entries."""


def replay(
    target: Target, snapshot: PublishedSnapshot | None, blocks: Iterable[EntryBlock]
) -> None:
    """Install a snapshot in an empty target, and apply the entries that follow it."""
    if snapshot is not None:
        run_in_new_loop(target.apply_snapshot_from_file(snapshot.metadata, snapshot.directory))
    # The blocks are read outside an event loop, because a shared log runs its own event loop to
    # read them.
    for block in blocks:
        run_in_new_loop(target.apply_chunk(block))


def keys_at(log_range: LogRange, scratch: Path) -> PublishedSnapshot:
    """Return a snapshot of a key-value store at the end of a log range, replayed in memory."""
    snapshot = log_range.snapshot
    if snapshot and snapshot.metadata.last_included.index == log_range.last.index:
        return snapshot

    store = SnapshotStore(scratch / "replayed")
    machine = backend_source("memory").create(scratch)
    store.open()
    machine.start()
    try:
        replay(machine, snapshot, log_range.blocks())
        directory = store.new_directory("restored")
        return store.publish(directory, run_in_new_loop(snapshot_into(directory, machine)))
    finally:
        machine.stop()
