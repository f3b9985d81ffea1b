"""Backs up a stopped node; `Node.backup` backs up a running node."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import closing
from pathlib import Path
from typing import Any

from dengine_sm._tools.missing_options import source_for_tool
from dengine_sm._tools.stopped_copy import node_on_copy
from dengine_sm.config import BackupSection, NodeConfig
from dengine_sm.errors import ConfigError
from dengine_sm.node._backup.takeover import keep_backup
from dengine_sm.node._state.data_directory import DataDirectory, hand_to_owner


async def backup_of_stopped(config: NodeConfig, machine: Any) -> AsyncGenerator[bytes]:
    """Yield a backup from a node that runs on a temporary copy, so that the original is only read.

    Args:
        config: the configuration of the stopped node.
        machine: as for `NodeBuilder.state_machine`.
    """
    async with node_on_copy(config, source_for_tool(config, machine)) as node:
        async for piece in node.backup():
            yield piece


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
