"""The commit log `nats` of dengine_sm, replicated by NATS JetStream, and the command `cluster`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from dengine_sm._compat.names import old_names
from dengine_sm.log.contract import CommitLog
from dengine_sm.plugins import CliCommand, LogBackend, hookimpl
from dengine_sm_nats.options import NatsLogOptions


def _create_log(directory: Path, options: NatsLogOptions | None = None) -> CommitLog:
    from dengine_sm_nats.log import NatsLog

    return NatsLog(directory, options)


def _create_command() -> Any:
    from dengine_sm_nats.cluster import cluster

    return cluster


@hookimpl
def dengine_sm_commit_logs() -> list[LogBackend]:
    """Return the log."""
    summary = "replicated by NATS JetStream on three or five servers"
    return [LogBackend("nats", _create_log, options=NatsLogOptions, summary=summary)]


@hookimpl
def dengine_sm_commands() -> list[CliCommand]:
    """Return the command."""
    summary = "try a cluster on this host, or seed one with the state of a node"
    return [CliCommand("cluster", _create_command, summary=summary)]


old_names(
    __name__,
    {
        "create_nats_log": (f"{__name__}:_create_log", "use dengine_sm_nats.log.NatsLog"),
        "create_cluster_command": (
            f"{__name__}:_create_command",
            "use dengine_sm_nats.cluster.cluster",
        ),
    },
)
