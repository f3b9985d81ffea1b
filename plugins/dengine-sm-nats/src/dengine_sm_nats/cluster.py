"""`dengine-sm cluster`: a whole cluster on this host, and the beginning of a real one."""

from __future__ import annotations

import asyncio
import signal
import tempfile
from pathlib import Path

import click

from dengine_sm.cli.app import example
from dengine_sm.cli.output import open_with_progress, print_json
from dengine_sm.cli.target import InputFile, UserPath, json_option
from dengine_sm.clock import LogClock, SystemClock
from dengine_sm.config import load_config
from dengine_sm.errors import SnapshotError
from dengine_sm.files import DirectoryLock, make_directory
from dengine_sm.node.backup import restore
from dengine_sm.snapshots import PublishedSnapshot, SnapshotStore
from dengine_sm.structuring import structure
from dengine_sm_nats._local import (
    Event,
    LocalCluster,
    configure_server,
    local_options,
    spawn,
    start_server,
)
from dengine_sm_nats.log import NatsLog
from dengine_sm_nats.options import NatsLogOptions

__all__ = ["cluster", "configure_server", "local_options", "spawn", "start_server"]

_STOP_SIGNALS = signal.SIGTERM, signal.SIGINT, signal.SIGHUP
_TEXTS = {
    "server": "server {name} on {url}, monitoring {monitoring}",
    "ready": "ready: cluster in {directory}",
    "ended": "{name} has ended with code {code}",
}


@click.group()
def cluster() -> None:
    """Try a cluster on this host, or seed one with the state of a node."""


@cluster.command(
    epilog=example(
        "dengine-sm cluster up",
        "dengine-sm cluster up --nodes 2 --backend file --backend sqlite --json",
    )
)
@click.option("--nodes", type=click.IntRange(0, 500), default=3, show_default=True)
@click.option(
    "--dir",
    "directory",
    type=UserPath(file_okay=False),
    default=Path("dengine-cluster"),
    show_default=True,
    help="Holds the data of all servers and nodes; the next `up` reuses it.",
)
@click.option(
    "--backend",
    "backends",
    metavar="NAME",
    multiple=True,
    help="Of all nodes, or repeated once for each node.  [default: file]",
)
@click.option(
    "--machine", metavar="MODULE:CLASS", help="Run this Machine class, in place of a backend."
)
@click.option(
    "--port",
    type=click.IntRange(1024, 65000),
    default=9081,
    show_default=True,
    help="Of the first node. The others follow, and are the same at every start.",
)
@json_option
def up(
    nodes: int,
    directory: Path,
    backends: tuple[str, ...],
    machine: str | None,
    port: int,
    as_json: bool,
) -> None:
    """Run three NATS servers and some nodes on this host, until SIGTERM or Ctrl-C."""
    if len(backends) not in (0, 1, nodes):
        raise click.UsageError(
            f"--backend is given {len(backends)} times for {nodes} nodes; expected once for all, "
            "or once for each"
        )
    directory = directory.resolve()
    make_directory(directory)
    lock = DirectoryLock(directory)  # a running cluster keeps its configuration
    lock.acquire()
    for stop in _STOP_SIGNALS:
        if stop == signal.SIGTERM or signal.getsignal(stop) != signal.SIG_IGN:  # as by nohup
            signal.signal(stop, signal.default_int_handler)
    local, show = LocalCluster(directory, port), print_json if as_json else _print_event
    try:
        for event in local.start_servers():
            show(event)
        for number in range(nodes):
            backend = backends[number % len(backends)] if backends else None
            local.start_node(backend, machine, as_json=as_json)
        if not as_json:
            click.echo(f"3 servers, with logs in {directory}, and {nodes} nodes are starting")
            click.echo("Ctrl-C stops them")
        for event in local.events():
            show(event)
    except KeyboardInterrupt:
        pass
    finally:
        for stop in _STOP_SIGNALS:
            signal.signal(stop, signal.SIG_IGN)
        local.stop()
        lock.release()


def _print_event(event: Event) -> None:
    click.echo(_TEXTS[event["event"]].format_map(event), err=event["event"] == "ended")


@cluster.command(
    hidden=True,
    add_help_option=False,
    context_settings={"ignore_unknown_options": True, "allow_extra_args": True},
)
def check() -> None:
    """Fail with the replacement of this command."""
    raise click.UsageError(
        "'cluster check' was removed; use 'dengine-sm status', which shows the stream's leader, "
        "replicas and nodes. Each node checks the servers and the stream when it starts"
    )


@cluster.command(
    epilog=example(
        "dengine-sm cluster seed --config node.toml --from /var/lib/single-node",
        "dengine-sm cluster seed --config node.toml --archive backup.tar",
    )
)
@click.option(
    "--config",
    "file",
    required=True,
    type=InputFile(exists=True, dir_okay=False),
    help="Of any node of the new cluster.",
)
@click.option(
    "--from",
    "source",
    type=UserPath(exists=True, file_okay=False),
    help="Data directory of a node that is stopped.",
)
@click.option(
    "--archive",
    type=InputFile(exists=True, dir_okay=False),
    help="A backup or a .dsnap file, in place of --from.",
)
@json_option
def seed(file: Path, source: Path | None, archive: Path | None, as_json: bool) -> None:
    """Seed a new cluster with the newest snapshot of a node, or with a backup."""
    origin = source or archive
    if origin is None or (source and archive):
        raise click.UsageError("expected either --from DIRECTORY or --archive FILE")
    options = structure(NatsLogOptions, load_config(file).log.options, where="log.options")
    with tempfile.TemporaryDirectory() as work:
        snapshot = _newest_snapshot(origin, Path(work, "restored"))
        term = asyncio.run(_seed(NatsLog(Path(work, "log"), options), snapshot))
    last = snapshot.metadata.last_included
    if as_json:
        print_json({"event": "seeded", "stream": options.stream, "term": term, "index": last.index})
    else:
        click.echo(f"the stream {options.stream!r} starts after {last}; start the nodes")


def _newest_snapshot(origin: Path, work: Path) -> PublishedSnapshot:
    """Return the verified snapshot of a data directory, or of an archive unpacked into `work`."""
    if not origin.is_dir():
        with open_with_progress(origin) as backup:
            restore(backup, work)
        origin = work
    if snapshots := SnapshotStore(origin / "snapshots").list():
        snapshots[0].verify()
        return snapshots[0]
    if origin != work and (archives := sorted(origin.glob("snapshots/*.dsnap"))):
        return _newest_snapshot(archives[-1], work)
    raise SnapshotError(f"{origin}: has no snapshot; 'dengine-sm snapshot' takes one")


async def _seed(log: NatsLog, snapshot: PublishedSnapshot) -> int:
    await log.open(LogClock(SystemClock()), is_new=True)
    try:
        await log.seed(snapshot.metadata, snapshot.directory)
        return log.term
    finally:
        await log.close()
