"""The commit log `peers` of dengine_sm: the hosts of an application form their own cluster."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from dengine_sm.log.contract import CommitLog
from dengine_sm.plugins import CliCommand, LogBackend, hookimpl
from dengine_sm_etcd._peers.options import PeersLogOptions, start_timeout_s, url_options

if TYPE_CHECKING:
    import click

__all__ = ["PeersLogOptions"]

_NOT_PURGED = (
    "the files of the members, in each host's data directory, which may keep erased values: stop "
    "the applications, run 'dengine-sm backup', seed a new cluster from that file with 'dengine-sm "
    "cluster seed', and delete the old directories"
)


def _create_log(directory: Path, options: PeersLogOptions) -> CommitLog:
    from dengine_sm.log.shared import SharedLog
    from dengine_sm_etcd._peers.store import PeersStore

    store = PeersStore(options)
    return SharedLog(
        directory, store, timeout_s=options.timeout_s, count_missing=store.count_missing
    )


def _create_command() -> click.Command:
    from dengine_sm_etcd._peers.commands import peers

    return peers


@hookimpl
def dengine_sm_commit_logs() -> list[LogBackend]:
    """Register the log `peers`."""
    return [
        LogBackend(
            "peers",
            _create_log,
            PeersLogOptions,
            "on the application's own hosts, replicated by Raft",
            schemes=("peers",),
            url_options=url_options,
            start_timeout_s=start_timeout_s,
            not_purged=_NOT_PURGED,
        )
    ]


@hookimpl
def dengine_sm_commands() -> list[CliCommand]:
    """Return the command `dengine-sm peers`."""
    summary = "Create, run and repair a cluster of your own hosts."
    return [CliCommand("peers", _create_command, summary)]
