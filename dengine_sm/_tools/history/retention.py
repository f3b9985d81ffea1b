"""Gives a restored directory the retention of its source, so that a start keeps the history."""

from __future__ import annotations

from pathlib import Path

from dengine_sm._tools.history.shared_log import OnServers
from dengine_sm._tools.history.source import InBackup, InDirectory, Source
from dengine_sm.log._stored_retention import StoredRetention
from dengine_sm.node._backup.reader import InContinuousBackup


def copy_retention(source: Source | None, data_dir: Path) -> None:
    """Store the retention of a source in a directory."""
    if isinstance(source, InDirectory):
        StoredRetention(data_dir).inherit(StoredRetention(source.path).read())
    elif isinstance(source, InBackup | InContinuousBackup | OnServers):
        StoredRetention(data_dir).inherit(source.retention())
