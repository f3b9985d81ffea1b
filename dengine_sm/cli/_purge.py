"""`purge`: erase the history of a node."""

from __future__ import annotations

from contextlib import suppress
from typing import Literal

import click
from click.core import ParameterSource

from dengine_sm.cli._app import command
from dengine_sm.cli._node_client import Ask, node_options
from dengine_sm.cli._output import print_result, progress_bar
from dengine_sm.cli._target import Use, json_option
from dengine_sm.errors import PluginError
from dengine_sm.plugins._locations.parsing import Kind

_OUT_OF_REACH = [
    "backup files, earlier backup targets, old versions in a bucket, and its replicas",
    "exports, restored directories, and what the application has logged",
    "directories and logs that you have left after a 'move' or a restore",
    "mirrors, until their table _mirror has this log index or a later one, with the status "
    "'following' and no warning",
    "what is still state, such as the arguments in 'timers list' and 'tasks list'",
    "blocks that the file system or the disk has not overwritten yet",
]
_OF_A_CLUSTER = [
    "the directories of the other nodes: purge each of them",
    "the files and backups of the log's servers",
]
_OF_A_URL = [
    "the caches of nodes that are stopped or cut off, which keep the old values until they are "
    "deleted: remove ~/.cache/dengine-sm-* there, or what DENGINE_SM_CACHE_DIR names",
    "the state files of nodes that are configured with a storage on disk: defrag each of them",
    "the files and backups of the log's servers",
]
_NO_LIMIT_S = 10**8


@command("dengine-sm purge --target ./data --yes")
@click.option("--yes", is_flag=True, help="Confirm the action without prompting.")
@node_options(
    Use.WRITE, timeout_help="How long to wait, such as 10m. By default, a purge has no limit."
)
@json_option
def purge(ask: Ask, as_json: bool, yes: bool) -> None:
    """Erase a node's history, and the deleted values in its data directory.

    On a URL, it erases them in the log and in the cache of every live node. It also erases them in
    the continuous backup, and fails if that is out of reach. Backup files, stopped nodes and blocks
    that the disk has not overwritten are out of its reach; it lists such places when it is done.

    The node may be running or stopped, and a running node serves meanwhile. It needs room for two
    snapshots and a second copy of the state. If the purge is interrupted, repeat it.

    On a shared log, it first deletes the history before the two newest snapshots, even if the store
    is full. If the servers have to reclaim that space, as etcd does, it says how; then repeat it.

    On etcd, it compacts the whole cluster, which ends the history of other programs there. It fails
    if etcd refuses that.

    On a server, it needs the role root.
    """
    from dengine_sm._rpc.api.node_pb2 import PurgeRequest, PurgeResponse
    from dengine_sm._tools.history.shared_log import delete_older_history
    from dengine_sm._tools.purge import StillFullError
    from dengine_sm.client._client import call_service
    from dengine_sm.log.store import StoreFullError

    is_default = (
        click.get_current_context().get_parameter_source("timeout_s") is ParameterSource.DEFAULT
    )
    timeout_s = _NO_LIMIT_S if is_default else None

    elsewhere, log_name = _shared_log_of(ask)
    elsewhere = elsewhere + _note_of(log_name, "not_purged")
    for warning in _note_of(log_name, "purge_warning"):
        click.echo(warning, err=True)
    if not yes:
        prompt = "All history is erased, so no earlier change can be undone. Go on?"
        click.confirm(prompt, abort=True)

    def run() -> PurgeResponse:
        return ask(
            lambda client: call_service(client, PurgeRequest(), PurgeResponse, timeout_s=timeout_s)
        )

    with progress_bar("purging"):
        try:
            response = run()
        except StoreFullError:  # no temporary node can start
            delete_older_history(ask.target.config_of_data())
            try:
                response = run()
            except StoreFullError as exc:
                raise StillFullError(exc) from exc

    not_reached = [f"{name} in the data directory" for name in response.others]
    not_reached += elsewhere + _OUT_OF_REACH
    text = f"the history now begins at log index {response.index}. A purge cannot reach:"
    facts = {"position": response.index, "not_reached": not_reached}
    print_result(as_json, facts, "\n  ".join([text, *not_reached]))


def _shared_log_of(ask: Ask) -> tuple[list[str], object]:
    """Return what a purge cannot reach because the log is shared, and the name of that log."""
    from dengine_sm.log.store import StoreFullError

    if ask.target.kind is Kind.LOG:
        return _OF_A_URL, ask.target.config().log.engine
    try:
        shared = ask(lambda client: client.status())["shared_log"]
    except StoreFullError:  # no temporary node can start
        return _OF_A_CLUSTER, ask.target.config_of_data().log.engine
    return (_OF_A_CLUSTER, shared.get("log")) if shared else ([], None)


def _note_of(name: object, note: Literal["not_purged", "purge_warning"]) -> list[str]:
    """Return one of a log plugin's notes on a purge, as a list of one line.

    The list is empty if the plugin is not installed here, or has no such note.
    """
    from dengine_sm.plugins import LogBackend, find

    with suppress(PluginError):
        if isinstance(name, str) and (text := getattr(find(LogBackend, name), note)):
            return [text]
    return []
