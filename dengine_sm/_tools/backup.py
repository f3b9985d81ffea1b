"""Backs up a stopped node; `Node.backup` backs up a running node."""

from __future__ import annotations

import shutil
from collections.abc import AsyncGenerator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from dengine_sm._base.concurrency.threads import in_thread
from dengine_sm._base.system.os_errors import needing
from dengine_sm._base.system.scratch import temporary_directory
from dengine_sm._tools.recover import copy_files
from dengine_sm._tools.temporary_node import temporary_node
from dengine_sm.config import BackupSection, NodeConfig
from dengine_sm.errors import ConfigError
from dengine_sm.files import storage_errors
from dengine_sm.log._embedded import segment_paths
from dengine_sm.node._backup.takeover import keep_backup
from dengine_sm.node._first_release import UPGRADING
from dengine_sm.node._internal import core_of
from dengine_sm.node._state import formats
from dengine_sm.node._state.data_directory import DataDirectory, hand_to_owner
from dengine_sm.snapshots import SnapshotStore


async def backup_of_stopped(config: NodeConfig, machine: Any) -> AsyncGenerator[bytes]:
    """Yield a backup from a temporary node on a copy of a directory, which itself is only read.

    The node gets the directory's files, and not a restore of its history. So it reads the log of
    any plugin and the first preview's layout, and refuses what the directory's own node would.

    Args:
        config: the configuration of the stopped node, whose log is not shared.
        machine: as for `NodeBuilder.state_machine`.

    Raises:
        MissingOptionsError: `config` lacks an option that the directory has noted.
    """
    with (
        closing(DataDirectory(config.node.data_dir)) as directory,
        temporary_directory() as scratch,
    ):
        directory.open_to_read()
        _require_own_log(directory)
        copy = scratch / "copy"
        await in_thread(_copy_directory, directory, copy)

        async with temporary_node(config, machine, copy, directory.path) as node:
            # A custom machine can take a snapshot only if the log has its version. A temporary node
            # records no version by itself, but this log is only a copy.
            if (upgrade := core_of(node).upgrade) is not None:
                await upgrade.run(directory.reached.index)

            async for piece in node.backup():
                yield piece


def _require_own_log(directory: DataDirectory) -> None:
    if not formats.is_first_release(directory.path):
        formats.refuse_foreign(directory.path)

    if (directory.log / "NODE").exists() and not segment_paths(directory.log):
        raise ConfigError(
            f"{directory.path}: belongs to a node of a cluster, whose entries are in a shared "
            "log; give the node's .toml file as --target, or back up a running node"
        )


def _copy_directory(directory: DataDirectory, target: Path) -> None:
    folders = [directory.log, directory.state]
    with storage_errors(directory.path, f"copy it to {target}"), ExitStack() as stack:
        target.mkdir(0o700)
        if formats.is_first_release(directory.path):
            from dengine_sm.node._first_release import directory as first_release

            stack.enter_context(first_release.locked(directory.path))
            names = "snapshots", "state_machine", UPGRADING
            folders += [directory.path / name for name in names]
        else:
            (target / "snapshots").mkdir()
            # Links are enough, because the node on the copy never deletes a linked snapshot.
            for path in SnapshotStore(directory.snapshots).paths():
                with needing("symbolic links", may_be_denied=True):
                    (target / "snapshots" / path.name).symlink_to(path.absolute())

        if (directory.path / "STATE").is_file():
            shutil.copyfile(directory.path / "STATE", target / "STATE")

        for folder in folders:
            if folder and folder.is_dir():
                copy_files(folder, target / folder.name)


def keep_backup_of(data_dir: Path, section: BackupSection) -> tuple[str, int]:
    """Let a data directory that was moved continue its continuous backup at its next start.

    Returns:
        The name of the backup's target, and the log index at which the backup ends.
    """
    if section.is_off:
        raise ConfigError("backup.target: is 'off', so the next start would end the backup")
    with closing(DataDirectory(data_dir)) as directory:
        directory.open(require_data=True)
        try:
            return keep_backup(data_dir, section.target, directory.reached.index)
        finally:
            hand_to_owner(data_dir)
