"""Registers the commit log that comes with dengine_sm, `embedded`."""

from __future__ import annotations

from dengine_sm.log._embedded import FileLog, FileLogOptions
from dengine_sm.plugins import LogBackend, hookimpl


@hookimpl
def dengine_sm_commit_logs() -> list[LogBackend]:
    """Return the log of a single node."""
    summary = "in files of this machine, synced before it acknowledges"
    return [LogBackend("embedded", FileLog, options=FileLogOptions, summary=summary)]
