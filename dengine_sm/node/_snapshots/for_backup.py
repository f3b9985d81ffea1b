"""Provides the snapshot for a backup file, also while the node's code awaits its switch.

Such a node must leave no snapshot of its version in the log or in its directory, because the old
code could then no longer start. So it delivers the snapshot of an old host, which both versions can
restore. Without an old host, it saves its own state, and deletes that snapshot after the backup.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from dengine_sm._base.concurrency.threads import in_thread
from dengine_sm.errors import SnapshotError
from dengine_sm.files import remove_directory
from dengine_sm.node._commands.progress import Progress
from dengine_sm.node._snapshots.snapshotter import Snapshotter
from dengine_sm.node._state.machine_manager import MachineManager
from dengine_sm.node._versions.hosts import HostVersions
from dengine_sm.node._versions.versions import Versions
from dengine_sm.snapshots import PublishedSnapshot, SnapshotStore

if TYPE_CHECKING:
    from dengine_sm.log.shared import SharedLog


@asynccontextmanager
async def snapshot_for_backup(
    manager: MachineManager, progress: Progress, snapshotter: Snapshotter
) -> AsyncIterator[PublishedSnapshot]:
    """Yield a snapshot that has every command which was acknowledged before this call.

    Raises:
        StorageError, SnapshotError, CommitLogError, NotRunningError: there is no such snapshot.
    """
    custom = manager.custom
    if custom is None or not custom.versions.awaits_switch:
        yield await snapshotter.take()
        return

    scratch = SnapshotStore(await in_thread(manager.snapshots.new_scratch))
    try:
        snapshot = None
        if (log := manager.abilities.shared) is not None:
            index = await log.read_barrier()
            await progress.wait_applied(index)
            snapshot = await _of_old_host(log, custom.versions, index, scratch)

        yield snapshot or await snapshotter.take_into(scratch)
    finally:
        await in_thread(remove_directory, scratch.directory)


async def _of_old_host(
    log: SharedLog, versions: Versions, index: int, scratch: SnapshotStore
) -> PublishedSnapshot | None:
    """Download an old host's snapshot that reaches a log index; None if no old host serves."""
    if not await _has_old_host(log, versions):
        return None

    if not await _is_published(log, index):
        await log.ask_for_snapshot(after=index - 1)

    # The hosts are listed before the snapshots, because a host publishes before it leaves.
    has_old_host = await _has_old_host(log, versions)
    if await _is_published(log, index):
        directory = await in_thread(scratch.new_directory, "fetched")
        metadata = await log.snapshot_exchange().download_newest(directory)
        return await in_thread(scratch.publish, directory, metadata)

    if has_old_host:
        raise SnapshotError(
            f"until the switch to {versions.own!r}, a backup needs a snapshot from a host of "
            f"{versions.current!r}, and none has published one. Their logs and 'dengine-sm status' "
            "say why. Remove that cause, or stop those hosts, and repeat the backup"
        )
    return None


async def _has_old_host(log: SharedLog, versions: Versions) -> bool:
    """Tell whether a host of the log's version serves, while this code awaits its switch."""
    live = await log.other_nodes()
    seen = HostVersions.of(versions.current, log.duties(), live)
    old = seen.hosts.keys() - seen.awaiting.keys() - seen.not_serving
    return versions.awaits_switch and bool(old)


async def _is_published(log: SharedLog, index: int) -> bool:
    newest = await log.newest_published()
    return newest is not None and newest.last_included.index >= index
