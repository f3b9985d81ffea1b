"""Backs up a stopped node; `Node.backup` backs up a running node."""

from __future__ import annotations

import shutil
from collections.abc import AsyncGenerator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import attrs

from dengine_sm._admin.recover import copy_files, scratch_for
from dengine_sm._backup.takeover import keep_backup
from dengine_sm._base.deprecation import adapter
from dengine_sm._base.os_errors import needing
from dengine_sm._base.threads import in_thread
from dengine_sm._history.shared_log import unopened_log
from dengine_sm.config import BackupSection, NodeConfig
from dengine_sm.errors import ConfigError, DEngineError
from dengine_sm.files import storage_errors
from dengine_sm.log._embedded import segment_paths
from dengine_sm.node._builder import NodeBuilder
from dengine_sm.node._internal import build_as
from dengine_sm.node._role import Role
from dengine_sm.node._state import formats
from dengine_sm.node._state.data_directory import DataDirectory, hand_to_owner
from dengine_sm.node._state.formats import EarlierDirectory
from dengine_sm.snapshots import SnapshotStore


async def backup_of_stopped(config: NodeConfig, machine: Any) -> AsyncGenerator[bytes]:
    """Yield a backup from a node that runs on a temporary copy, so that the original is only read.

    Args:
        config: the configuration of the stopped node.
        machine: as for `NodeBuilder.state_machine`.
    """
    source = NodeBuilder(config).state_machine(machine).source()
    with closing(DataDirectory(config.node.data_dir)) as directory, scratch_for(source) as scratch:
        directory.open_to_read()
        if not formats.is_first_release(directory.path):
            formats.refuse_foreign(directory.path)
        is_member = (directory.log / "NODE").exists() and not segment_paths(directory.log)
        if is_member and not unopened_log(config, directory.log)[0].is_shared:
            raise ConfigError(
                f"{directory.path}: belongs to a node of a cluster, whose entries are in a shared "
                "log; give the node's .toml file as --target, or back up a running node"
            )
        await in_thread(_copy_directory, directory, scratch)
        on_copy = attrs.evolve(config, node=attrs.evolve(config.node, data_dir=scratch))
        try:
            node = build_as(Role(is_copy=True), NodeBuilder(on_copy).state_machine(machine))
            async with node:
                async for piece in node.backup():
                    yield piece
        except DEngineError as exc:
            exc.args = (str(exc).replace(str(scratch), str(directory.path)),)
            raise


def _copy_directory(directory: DataDirectory, target: Path) -> None:
    folders = [directory.log, directory.state]
    with storage_errors(directory.path, f"copy it to {target}"), ExitStack() as stack:
        if formats.is_first_release(directory.path):
            stack.enter_context(adapter(EarlierDirectory).locked(directory.path))
            names = "snapshots", "state_machine", formats.UPGRADING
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
    """Lock a data directory that was moved, and let it keep its continuous backup."""
    if section.is_off:
        raise ConfigError("backup.target: is 'off', so the next start would end the backup")
    with closing(DataDirectory(data_dir)) as directory:
        directory.open(require_data=True)
        try:
            return keep_backup(data_dir, section.target, directory.reached.index)
        finally:
            hand_to_owner(data_dir)
