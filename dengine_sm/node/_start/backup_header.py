"""Collects what a backup file carries beside its snapshot, for the start of a restored node."""

from __future__ import annotations

from dengine_sm._base.concurrency.threads import in_thread
from dengine_sm.config import HistorySection
from dengine_sm.log._elapsed import elapsed_in_log
from dengine_sm.log._retention import covering
from dengine_sm.log._stored_retention import StoredRetention
from dengine_sm.node._core import NodeCore
from dengine_sm.node._start.option_steps import options_for_backup
from dengine_sm.snapshots import PublishedSnapshot
from dengine_sm.snapshots._header import BackupHeader, pack_header


async def header_for_backup(core: NodeCore, snapshot: PublishedSnapshot) -> bytes:
    """Return the bytes with which the backup of a recent snapshot begins."""
    header = BackupHeader(
        options=options_for_backup(core, snapshot.metadata.format),
        elapsed_ms=await _elapsed_at(core, snapshot.metadata.last_included.index),
        retention=_retention(core),
    )
    return pack_header(header)


async def _elapsed_at(core: NodeCore, index: int) -> int:
    """Return the elapsed time of an entry, or the present one if the log does not tell."""
    elapsed_ms = None
    if (cluster := core.log_abilities.shared) is not None:
        elapsed_ms = cluster.elapsed_at_mark(index)
    elif core.log_abilities.is_embedded_in(core.directory.path):
        elapsed_ms = await in_thread(elapsed_in_log, core.directory.path, index)

    return core.clock.elapsed_ms() if elapsed_ms is None else elapsed_ms


def _retention(core: NodeCore) -> HistorySection:
    role = core.role
    cluster = core.log_abilities.shared
    in_log = HistorySection() if cluster is None else HistorySection(*cluster.retention[1:])
    if not role.is_temporary:
        return covering(core.snapshotter.purger.history(), in_log)

    # The retention in a tool's configuration is not that of the data.
    if cluster is not None:
        return in_log
    return StoredRetention(role.original or core.directory.path).read()
