"""Runs a node on a temporary copy of a stopped node's directory."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing
from pathlib import Path

import attrs

from dengine_sm._base.concurrency.threads import in_thread
from dengine_sm._base.system.os_errors import needing
from dengine_sm._tools.history.shared_log import unopened_log
from dengine_sm._tools.recover import copy_files, scratch_for
from dengine_sm.config import NodeConfig
from dengine_sm.errors import ConfigError, DEngineError
from dengine_sm.files import storage_errors
from dengine_sm.log._embedded import segment_paths
from dengine_sm.node import Node
from dengine_sm.node._builder import NodeBuilder
from dengine_sm.node._first_release import UPGRADING
from dengine_sm.node._internal import build_as
from dengine_sm.node._role import Role
from dengine_sm.node._state import formats
from dengine_sm.node._state.data_directory import DataDirectory
from dengine_sm.plugins._loader.source import MachineSource
from dengine_sm.snapshots import SnapshotStore


@asynccontextmanager
async def node_on_copy(config: NodeConfig, source: MachineSource) -> AsyncIterator[Node]:
    """Yield a node that runs on a temporary copy, so that the original is only read.

    Raises:
        MissingOptionsError: `config` lacks an option that the directory has noted.
    """
    with closing(DataDirectory(config.node.data_dir)) as directory, scratch_for(source) as scratch:
        directory.open_to_read()
        _require_own_log(directory, config)
        await in_thread(_copy_directory, directory, scratch)

        on_copy = attrs.evolve(config, node=attrs.evolve(config.node, data_dir=scratch))
        role = Role(is_copy=True, original=directory.path)
        try:
            async with build_as(role, NodeBuilder(on_copy), source) as node:
                yield node
        except DEngineError as exc:
            exc.args = (str(exc).replace(str(scratch), str(directory.path)),)
            raise


def _require_own_log(directory: DataDirectory, config: NodeConfig) -> None:
    if not formats.is_first_release(directory.path):
        formats.refuse_foreign(directory.path)

    is_member = (directory.log / "NODE").exists() and not segment_paths(directory.log)
    if is_member and not unopened_log(config, directory.log)[0].is_shared:
        raise ConfigError(
            f"{directory.path}: belongs to a node of a cluster, whose entries are in a shared "
            "log; give the node's .toml file as --target, or back up a running node"
        )


def _copy_directory(directory: DataDirectory, target: Path) -> None:
    folders = [directory.log, directory.state]
    with storage_errors(directory.path, f"copy it to {target}"), ExitStack() as stack:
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
