"""`[backup] auto_restore`: the backup holds the data, and the directory may be lost at any time."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path

from dengine_sm._backup.reader import despite_expiry
from dengine_sm._backup.shipper import Shipper
from dengine_sm._backup.takeover import Takeover, has_backup
from dengine_sm._backup.targets import open_target
from dengine_sm._base.threads import in_thread
from dengine_sm.config import NodeConfig
from dengine_sm.errors import CommitLogError, ConfigError, DEngineError, NotRunningError
from dengine_sm.log.contract import Batch, CommitLog
from dengine_sm.node._directory import DataDirectory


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


async def restore_if_empty(
    where: str,
    directory: DataDirectory,
    formats: Callable[[], Sequence[str]],
    check: Callable[[], object],
) -> None:
    """Restore an empty or half restored directory, which then stays locked for the node.

    Args:
        where: the backup's target.
        directory: not open yet.
        formats: returns those that the state machine reads.
        check: raises if the node cannot use what the directory holds.
    """
    if not await in_thread(directory.lock_if_unfilled):
        return
    is_cancelled, readable = threading.Event(), formats()

    def progress() -> None:
        if is_cancelled.is_set():
            raise NotRunningError("the start was cancelled")

    def accept(format: str) -> None:
        directory.expect("", format)
        check()

    def restore() -> None:
        with closing(open_target(where)) as target:
            if has_backup(target):
                with directory.restoring() as scratch:
                    Takeover(target, scratch, progress).run(directory.path, readable, accept)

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
            f"this instance has lost its backup {status.target} to another one, so it "
            "accepts no writes (backup.auto_restore). Use the other instance; to take over from "
            f"it, stop this one, empty {self._path}, and start it again"
        )
