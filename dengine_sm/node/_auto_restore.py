"""`[backup] auto_restore`: the backup holds the data, and the directory may be lost at any time."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import attrs

from dengine_sm._backup.reader import despite_expiry
from dengine_sm._backup.shipper import Shipper
from dengine_sm._backup.takeover import Takeover, has_backup
from dengine_sm._backup.targets import open_target
from dengine_sm._base.threads import in_thread
from dengine_sm._loader.source import MachineSource
from dengine_sm.config import BackupSection, HistorySection, NodeConfig
from dengine_sm.errors import CommitLogError, ConfigError, DEngineError, NotRunningError
from dengine_sm.files import remove_directory
from dengine_sm.log.contract import Batch, CommitLog
from dengine_sm.node._directory import DataDirectory
from dengine_sm.node._start_checks import check_formats


def check_setting(config: NodeConfig, has_own_log: bool) -> None:
    """Raise `ConfigError` if the setting is on, and cannot work."""
    backup = config.backup
    if backup.auto_restore and not has_own_log:
        raise ConfigError(
            "backup.auto_restore: only for the log 'embedded'. A node of a shared log needs no "
            "lasting disk, and fills an empty directory from the log; remove the setting"
        )
    if backup.auto_restore and (backup.is_off or not backup.target):
        raise ConfigError("backup.auto_restore: expected a backup.target to restore from")


def settings_of(schema: bytes, history: HistorySection) -> dict[str, Any]:
    """Return what a backup keeps of its writer, since the directory may be lost."""
    return {"schema": schema, "history": attrs.astuple(history)}


def trial_config(config: NodeConfig, data_dir: Path) -> NodeConfig:
    """Return the configuration of a node that starts on a copy, and acts on nothing else."""
    node = attrs.evolve(config.node, data_dir=data_dir, run_tasks=False)
    return attrs.evolve(config, node=node, backup=BackupSection("off"))


async def restore_if_empty(
    where: str,
    directory: DataDirectory,
    source: MachineSource,
    schema: bytes,
    try_start: Callable[[Path], Coroutine[Any, Any, None]],
    keep_history: Callable[[HistorySection], None],
) -> None:
    """Restore an empty or half restored directory, which then stays locked for the node.

    Args:
        where: the backup's target.
        directory: not open yet.
        source: of the state machine.
        schema: a digest of that of a `Machine`; otherwise empty.
        try_start: starts and stops a node on another directory.
        keep_history: is given the retention of the previous writer.
    """
    if not await in_thread(directory.lock_if_unfilled):
        return
    is_cancelled, loop, readable = threading.Event(), asyncio.get_running_loop(), source.formats()

    def progress() -> None:
        if is_cancelled.is_set():
            raise NotRunningError("the start was cancelled")

    def accept(format: str) -> None:
        directory.expect("", format)
        check_formats(source, directory.path)

    def rehearse(takeover: Takeover, copy: Path) -> None:
        """Let a deploy fail while the previous instance still has the backup."""
        try:
            takeover.copy(copy)
            asyncio.run_coroutine_threadsafe(try_start(copy), loop).result()
        finally:
            source.discard_tree(copy)
            remove_directory(copy)

    def restore() -> None:
        with closing(open_target(where)) as target:
            if not has_backup(target):
                return
            with directory.restoring() as scratch:
                takeover = Takeover(target, scratch, progress)
                takeover.check_format(readable)
                settings = takeover.settings()
                if schema and schema != settings.get("schema"):
                    rehearse(takeover, scratch / "trial")
                if (history := HistorySection(*settings.get("history", ()))) != HistorySection():
                    keep_history(history)
                takeover.run(directory.path, accept)

    restoring = asyncio.ensure_future(in_thread(despite_expiry, restore))
    try:
        await asyncio.shield(restoring)
    except asyncio.CancelledError:
        is_cancelled.set()
        with suppress(Exception):  # the lock must outlast the thread's writes
            await restoring
        raise
    except DEngineError as exc:
        exc.args = (f"{directory.path}: is empty, and its backup cannot be restored: {exc}",)
        raise


class Fence:
    """Stands before the log, and refuses appends as a full disk does once the backup is lost."""

    def __init__(self, log: CommitLog, shipper: Callable[[], Shipper], data_dir: Path) -> None:
        self._log, self._shipper, self._path = log, shipper, data_dir

    @property
    def max_append_bytes(self) -> int:
        """That of the log."""
        return self._log.max_append_bytes

    async def append(self, batch: Batch) -> None:
        """Append a batch, or fail it."""
        if self._shipper().is_displaced:
            batch.fail(self._refusal())
        else:
            await self._log.append(batch)

    def check(self) -> None:
        """Refuse a start without the backup."""
        if self._shipper().is_displaced:
            raise self._refusal()

    def _refusal(self) -> CommitLogError:
        status = self._shipper().status()
        assert status is not None
        return CommitLogError(
            f"this instance has lost its backup {status.target}, so it accepts no writes "
            "(backup.auto_restore). To go on from the backup's state, stop it, move "
            f"{self._path} aside, and start it again. The cause: {status.error}"
        )
